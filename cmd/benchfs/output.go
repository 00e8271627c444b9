package main

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"unicode"
	"unicode/utf8"
)

// table formats rows as aligned columns.
type table struct {
	align string // one character per column; 'r' means right-aligned
	rows  [][]string
}

func (t *table) add(cells ...string) { t.rows = append(t.rows, cells) }

func (t *table) print(w io.Writer) error {
	var widths []int
	for _, row := range t.rows {
		for i, cell := range row {
			if i == len(widths) {
				widths = append(widths, 0)
			}
			widths[i] = max(widths[i], utf8.RuneCountInString(cell))
		}
	}
	for _, row := range t.rows {
		if _, err := fmt.Fprintln(w, t.formatRow(row, widths)); err != nil {
			return err
		}
	}
	return nil
}

func (t *table) formatRow(row []string, widths []int) string {
	var b strings.Builder
	for i, cell := range row {
		pad := strings.Repeat(" ", widths[i]-utf8.RuneCountInString(cell))
		if i > 0 {
			b.WriteByte(' ')
		}
		if i < len(t.align) && t.align[i] == 'r' {
			b.WriteString(pad + cell)
		} else {
			b.WriteString(cell + pad)
		}
	}
	return strings.TrimRight(b.String(), " ")
}

// jsonArray streams a JSON array, so that long listings use constant memory.
type jsonArray struct {
	w io.Writer
	n int
}

func (l *jsonArray) add(v any) error {
	b, err := json.Marshal(v)
	if err != nil {
		return err
	}
	separator := ",\n "
	if l.n == 0 {
		separator = "[\n "
	}
	l.n++
	_, err = fmt.Fprintf(l.w, "%s%s", separator, b)
	return err
}

func (l *jsonArray) end() error {
	text := "\n]\n"
	if l.n == 0 {
		text = "[]\n"
	}
	_, err := io.WriteString(l.w, text)
	return err
}

// printJSON prints v as indented JSON.
func printJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// printable replaces non-printable characters with '?' if stdout is a terminal, so that file names
// cannot inject escape sequences.
func (a *app) printable(name string) string {
	if !isTerminal(a.out) {
		return name
	}
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return '?'
	}, name)
}
