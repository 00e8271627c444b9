package config

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strconv"
	"strings"
	"time"
)

// Duration extends the syntax of [time.ParseDuration] with leading weeks and days, as in "1d12h".
type Duration time.Duration

const (
	second = Duration(time.Second)
	day    = 24 * Duration(time.Hour)
)

func parseDuration(s string) (Duration, error) {
	bad := fmt.Errorf("%q is not a duration such as 10s, 12h, 15d or 2w", s)
	var sum Duration
	rest := s

	// time.ParseDuration knows no unit above hours, so weeks and days are cut off first. None of its units contains
	// either letter.
	for _, unit := range []struct {
		letter string
		length Duration
	}{{"w", 7 * day}, {"d", day}} {
		digits, after, found := strings.Cut(rest, unit.letter)
		if !found {
			continue
		}

		// The check divides, because the product could overflow into a short or negative time.
		n, err := strconv.ParseUint(digits, 10, 63)
		if err != nil || Duration(n) > (math.MaxInt64-sum)/unit.length {
			return 0, bad
		}
		sum += Duration(n) * unit.length
		rest = after
	}

	// "2w" leaves no rest and is complete, whereas an empty string must fail below.
	if rest == "" && s != "" {
		return sum, nil
	}

	// A negative duration is left for the key's own check to judge, but "1d-1h" is no duration.
	d, err := time.ParseDuration(rest)
	if err != nil || d < 0 && sum > 0 || Duration(d) > math.MaxInt64-sum {
		return 0, bad
	}
	return sum + Duration(d), nil
}

// String formats d in configuration syntax.
func (d Duration) String() string {
	if d != 0 && d%day == 0 {
		return strconv.FormatInt(int64(d/day), 10) + "d"
	}
	s := time.Duration(d).String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	if strings.HasSuffix(s, "h0m") {
		s = strings.TrimSuffix(s, "0m")
	}
	return s
}

// text returns the value in TOML syntax.
func (k key) text() string {
	switch v := k.value.Interface().(type) {
	case string:
		return quote(v)
	case Duration:
		return quote(v.String())
	case []string:
		quoted := make([]string, len(v))
		for i, s := range v {
			quoted[i] = quote(s)
		}
		return "[" + strings.Join(quoted, ", ") + "]"
	default:
		return fmt.Sprint(v)
	}
}

// quote returns s as a TOML string. JSON's escapes are valid in TOML.
func quote(s string) string {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	_ = e.Encode(s) // cannot fail for a string
	return strings.ReplaceAll(strings.TrimSuffix(b.String(), "\n"), "\x7f", `\u007f`)
}

// set assigns a value produced by the TOML decoder.
func (k key) set(v any) error {
	text, isText := v.(string)
	list, isList := v.([]any)
	given := reflect.ValueOf(v)

	// A Duration is an integer to reflect, but a bare number must not be taken for nanoseconds.
	isDuration := k.value.Type() == reflect.TypeFor[Duration]()
	switch {
	case isDuration && isText:
		d, err := parseDuration(text)
		k.value.SetInt(int64(d))
		return err
	case isList && k.value.Kind() == reflect.Slice:
		return k.setList(list)
	case !isDuration && (given.Kind() == k.value.Kind() || given.CanInt() && (k.value.CanInt() || k.value.CanFloat())):
		k.value.Set(given.Convert(k.value.Type()))
		return nil
	}
	return fmt.Errorf("%v is not %s", v, k.expectedType())
}

func (k key) setList(v []any) error {
	list := make([]string, len(v))
	for i, e := range v {
		s, ok := e.(string)
		if !ok {
			return fmt.Errorf("%v is not a string in quotes", e)
		}
		list[i] = s
	}
	k.value.Set(reflect.ValueOf(list))
	return nil
}

func (k key) expectedType() string {
	switch {
	case k.value.Type() == reflect.TypeFor[Duration]():
		return `a duration in quotes, such as "15d"`
	case k.value.CanInt():
		return "an integer"
	case k.value.CanFloat():
		return "a number"
	case k.value.Kind() == reflect.Bool:
		return "true or false"
	case k.value.Kind() == reflect.Slice:
		return `a list, such as ["10.0.0.2:50051"]`
	}
	return "a string in quotes"
}

// setText assigns a value from the environment. Strings are unquoted and lists are comma-separated.
func (k key) setText(s string) error {
	var v any = s
	var err error
	switch {
	case k.value.Type() == reflect.TypeFor[Duration]():
		// It stays text for set to parse. The next case would take it for an integer.
	case k.value.CanInt():
		v, err = strconv.ParseInt(s, 10, 64)
	case k.value.CanFloat():
		v, err = strconv.ParseFloat(s, 64)
	case k.value.Kind() == reflect.Bool:
		v, err = strconv.ParseBool(s)
	case k.value.Kind() == reflect.Slice:
		list := []any{}
		for part := range strings.SplitSeq(s, ",") {
			part = strings.TrimSpace(part)
			if part != "" {
				list = append(list, part)
			}
		}
		v = list
	}
	if err != nil {
		return errors.New(strconv.Quote(s) + " is not " + k.expectedType())
	}
	return k.set(v)
}
