package resources

import (
	"reflect"
	"testing"
)

// docs/sizing.md states these bounds.
func TestBudgetFitsMemory(t *testing.T) {
	for from, percent := range map[int64]int64{2 << 30: 100, 16 << 30: 75, 64 << 30: 40} {
		for memory := from; memory < 64<<40; memory += memory / 100 {
			if total := Divide(memory).Total(); total > memory*percent/100 {
				t.Fatalf("the budget for %d MiB is %d MiB, want at most %d%%", memory>>20, total>>20, percent)
			}
		}
	}
}

func TestTotalCountsEveryShare(t *testing.T) {
	const share = 1 << 30
	for _, field := range reflect.VisibleFields(reflect.TypeFor[Budget]()) {
		var b Budget
		reflect.ValueOf(&b).Elem().FieldByIndex(field.Index).SetInt(share)
		if b.Total() < fixedBytes+share {
			t.Errorf("the total leaves out %s", field.Name)
		}
	}
}
