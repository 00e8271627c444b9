package config

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/pelletier/go-toml/v2"
	"github.com/pelletier/go-toml/v2/unstable"
)

// origin is the place where a key was set, for error messages.
type origin struct {
	name string // file or environment variable
	line int    // 0 for a variable
}

// configError is one configuration error with its location.
type configError struct {
	origin
	key, text string
}

func (f configError) Error() string {
	where := f.name + ": "
	switch {
	case f.name == "":
		where = ""
	case f.line > 0:
		where = fmt.Sprintf("%s:%d: ", f.name, f.line)
	}
	if f.key != "" {
		where += f.key + ": "
	}
	return where + f.text
}

// Load reads the file at path and applies the overrides in env, given in [os.Environ] format. If
// path is empty, it reads [DefaultFile] if that exists. The error lists every problem with its line
// or variable.
func Load(path string, env []string) (*Config, error) {
	c := Default()
	c.origins = map[string]origin{}
	doc, err := os.ReadFile(cmp.Or(path, DefaultFile))
	if err != nil && (path != "" || !errors.Is(err, fs.ErrNotExist)) {
		return nil, err
	}
	problems := c.readFile(cmp.Or(path, DefaultFile), doc)
	problems = append(problems, c.readEnv(env)...)
	c.deriveDefaults()
	c.noteStrayEnv(env)
	seen := map[string]bool{}
	for _, f := range problems {
		seen[f.key] = true
	}
	// Skip validation of keys that could not be parsed, since they do not hold the user's value.
	problems = append(problems, slices.DeleteFunc(c.check(), func(f configError) bool { return seen[f.key] })...)
	if len(problems) > 0 {
		return nil, joinErrors(problems)
	}
	return c, nil
}

func joinErrors(problems []configError) error {
	slices.SortStableFunc(problems, func(a, b configError) int { return a.line - b.line })
	errs := make([]error, len(problems))
	for i, f := range problems {
		errs[i] = f
	}
	return errors.Join(errs...)
}

// readFile applies the keys of a document. It does not decode into the struct, because that would stop at the first
// error, and would not tell where each key was set.
func (c *Config) readFile(name string, doc []byte) []configError {
	values, lines, problems := parse(name, doc)
	known := c.keys()
	unknownKeys := map[string]bool{}

	// In sorted order a table comes before its keys, so a misspelled section is reported once, and not again for
	// each key in it.
	for _, raw := range slices.Sorted(maps.Keys(lines)) {
		at := origin{name, lines[raw]}
		head, rest, _ := strings.Cut(raw, ".")
		table, isTable := values[head].(map[string]any)
		section := strings.TrimRight(head, " ") // see repairHeader
		path := section + raw[len(head):]
		parent := raw[:max(0, strings.LastIndexByte(raw, '.'))]
		hasKnownKeys := slices.ContainsFunc(known, func(k key) bool { return strings.HasPrefix(k.path(), path+".") })

		switch i := slices.IndexFunc(known, func(k key) bool { return k.path() == path }); {
		case i >= 0:
			c.origins[path] = at

			// If the section is no table, as in [[node]], its header gets the error instead.
			if err := known[i].set(valueAt(table, rest)); isTable && err != nil {
				problems = append(problems, configError{at, path, err.Error()})
			}
		case unknownKeys[parent] || path == "":
			// An empty path can be a broken header in which repairHeader found no name. parse has reported that
			// line.
			unknownKeys[raw] = true // already reported for the enclosing table
		case rest == "" && isTable && isSection(known, section):
			// The header of a section sets nothing.
		case hasKnownKeys && isTable && isTableIn(table, rest):
			// Nor does that of a subtable, such as [metrics.nginx].
		default:
			unknownKeys[raw] = true
			problems = append(problems, configError{at, path, describeUnknown(known, section, rest)})
		}
	}
	return problems
}

// valueAt looks up a dotted key, descending into subtables.
func valueAt(table map[string]any, name string) any {
	head, rest, nested := strings.Cut(name, ".")
	if inner, ok := table[head].(map[string]any); ok && nested {
		return valueAt(inner, rest)
	}
	return table[name]
}

func isTableIn(table map[string]any, name string) bool {
	_, ok := valueAt(table, name).(map[string]any)
	return ok
}

// parse returns the document's values and the line of every key and section. A line with a syntax
// error is reported and then removed or repaired, so that the remaining lines are checked too.
func parse(name string, doc []byte) (values map[string]any, lines map[string]int, problems []configError) {
	for {
		// Unmarshal adds to an existing map, which would keep the keys of the failed attempt.
		values = nil
		bad, failed := errors.AsType[*toml.DecodeError](toml.Unmarshal(doc, &values))
		if !failed {
			return values, positions(doc), problems
		}
		row, _ := bad.Position()
		problems = append(problems, configError{origin{name, row}, "", strings.TrimPrefix(bad.Error(), "toml: ")})

		// The line is emptied but stays, so that later errors keep their numbers. A header is repaired instead, or
		// its keys would fall into the section before it and be reported as unknown.
		start, end := lineAt(doc, row)
		text := bytes.TrimSpace(doc[start:end])
		open := toml.Unmarshal(doc[:start], &map[string]any{}) != nil // inside a multi-line list or string
		replacement := []byte(nil)
		if bytes.HasPrefix(text, []byte("[")) {
			replacement = repairHeader(text, row)
		}

		// Removing part of a multi-line value would only cause false errors, and a replacement that changes nothing
		// would loop forever.
		if open || bytes.Equal(text, replacement) {
			return nil, nil, problems
		}
		doc = slices.Concat(doc[:start], replacement, doc[end:])
	}
}

// repairHeader returns a valid replacement for a malformed section header. The name is padded with
// row spaces so that it cannot collide with another section.
func repairHeader(text []byte, row int) []byte {
	return fmt.Appendf(nil, `["%s%*s"]`, sectionName.Find(text), row, "")
}

var sectionName = regexp.MustCompile(`[A-Za-z0-9_-]+`)

// lineAt returns the byte range of a 1-based line number.
func lineAt(doc []byte, row int) (start, end int) {
	for range row - 1 {
		start += bytes.IndexByte(doc[start:], '\n') + 1
	}
	if n := bytes.IndexByte(doc[start:], '\n'); n >= 0 {
		return start, start + n
	}
	return start, len(doc)
}

// positions returns the line of every section and key of a valid document, by section.key.
func positions(doc []byte) map[string]int {
	lines := map[string]int{}
	var p unstable.Parser
	p.Reset(doc)
	var section []string
	for p.NextExpression() {
		e := p.Expression()
		if e.Kind != unstable.KeyValue {
			section = nil
		}
		at := recordPosition(lines, doc, section, e)
		switch {
		case e.Kind != unstable.KeyValue:
			section = at
		case e.Value().Kind == unstable.InlineTable:
			for it := e.Value().Children(); it.Next(); {
				recordPosition(lines, doc, at, it.Node())
			}
		}
	}
	return lines
}

// recordPosition stores the line of e's key in lines and returns the key's full path.
func recordPosition(lines map[string]int, doc []byte, section []string, e *unstable.Node) []string {
	path := slices.Clone(section)
	line := 0
	for it := e.Key(); it.Next(); {
		path = append(path, string(it.Node().Data))
		line = 1 + bytes.Count(doc[:it.Node().Raw.Offset], []byte("\n"))
	}
	lines[strings.Join(path, ".")] = line
	return path
}

// platformEnvVar matches the variables that Kubernetes injects for a Service, such as
// BENCHFS_METRICS_STORE_SERVICE_HOST and BENCHFS_NODE_PORT_80_TCP_ADDR. It also matches those with which 'benchfs run'
// numbers its commands. It is applied to NAME=VALUE, since a misspelled setting can end in PORT too.
var platformEnvVar = regexp.MustCompile(
	`^\w*(_SERVICE_HOST=|_SERVICE_PORT[_=]|_PORT=(tcp|udp|sctp)://|_PORT_\d+_(TCP|UDP|SCTP))` +
		`|^BENCHFS_NODE_(RANK|COUNT)=`)

// IsPlatformVariable reports whether entry, a NAME=VALUE, was set by the platform and not by the user, as Kubernetes
// does for each Service.
func IsPlatformVariable(entry string) bool { return platformEnvVar.MatchString(entry) }

func (c *Config) readEnv(env []string) []configError {
	var problems []configError
	known := c.keys()
	defaults := Default().keys()

	// This copy keeps the file's values while the loop overwrites them.
	inFile := *c
	for _, pair := range env {
		name, value, _ := strings.Cut(pair, "=")
		at := origin{name: name}
		i := slices.IndexFunc(known, func(k key) bool { return k.envVar() == name })
		if i >= 0 {
			path := known[i].path()
			before := inFile.keys()[i].text()
			if err := known[i].setText(value); err != nil {
				problems = append(problems, configError{at, path, err.Error()})
			}

			// An operator who edits the file should learn that a variable defeats the edit. A default in the file
			// is no such choice, since --print-config writes every key.
			if o := c.origins[path]; o.line > 0 && before != defaults[i].text() && before != known[i].text() {
				c.notes = append(c.notes, configError{o, path, "has no effect: " + name + " overrides it"}.Error())
			}
			c.origins[path] = at
			continue
		}

		// A misspelled setting must not be ignored, but clients and tools use the prefix too. So a variable is an
		// error only if it names one of our sections, or is close to a real one.
		suffix, ok := strings.CutPrefix(name, "BENCHFS_")
		if !ok || platformEnvVar.MatchString(pair) {
			continue
		}
		section, rest, _ := strings.Cut(strings.ToLower(suffix), "_")
		if isSection(known, section) {
			problems = append(problems, configError{at, section + "." + rest, describeUnknown(known, section, rest)})
		} else if suggestion := suggestEnvVar(known, suffix); suggestion != "" {
			problems = append(problems, configError{at, "", "unknown variable; did you mean " + suggestion + "?"})
		}
	}
	return problems
}
