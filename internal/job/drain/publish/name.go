package publish

import (
	planner "github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/store"
)

// ConvertName returns the stored path of a planned name, and what is expected there. It expects nothing in place of a
// file that the owner has edited, so whatever is there counts as theirs.
func ConvertName(name planner.Name) Name {
	converted := Name{Path: store.Escape(name.Path), Version: None}
	if name.Old != nil && name.Old.IsDir {
		converted.Version = Directory
	} else if name.Old != nil {
		converted.Version = name.Old.Version
		converted.Sums = name.Old.Sums
	}
	return converted
}
