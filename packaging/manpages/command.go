package main

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// The parts of cobra's help text.
var (
	helpHeading = regexp.MustCompile(`(?m)^([A-Z].*):\n`)
	helpFooter  = regexp.MustCompile(`(?m)^Use ".*" for more information about a command\.$`)
	helpFlag    = regexp.MustCompile(`^  (\S.*?|    --.*?)  +(.*)$`)
)

// writeCommand writes the pages of a command and its subcommands. words is its command line.
func (m manual) writeCommand(words []string, section int, summary string, seeAlso ...string) error {
	name := strings.Join(words, "-")

	// The text comes from the built program, since the command of benchfsd is in a main package and cannot be
	// imported. Some defaults come from the environment, which is emptied to keep the pages reproducible.
	cmd := exec.Command(filepath.Join(m.binDir, words[0]), slices.Concat(words[1:], []string{"--help"})...)
	cmd.Env = []string{}
	help, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("run %s: %w", cmd, err)
	}

	// The description is cut off first, because a line of prose that ends in a colon would look like a heading. The
	// usage lines then precede the first heading, so heading i belongs to body i+1.
	description, rest, ok := strings.Cut(helpFooter.ReplaceAllString(string(help), ""), "\n\nUsage:\n")
	if !ok {
		return fmt.Errorf("%s prints no usage section", cmd)
	}
	headings := helpHeading.FindAllStringSubmatch(rest, -1)
	bodies := helpHeading.Split(rest, -1)

	p := m.newPage(name, section, summary)
	p.addMacro(".SH SYNOPSIS")
	p.addVerbatim(strings.Trim(bodies[0], "\n"))
	p.addMacro(".SH DESCRIPTION")
	p.addProse(description)
	for i, match := range headings {
		heading := match[1]
		body := strings.Trim(bodies[i+1], "\n")
		p.addMacro(".SH " + strings.ToUpper(strings.Replace(heading, "Flags", "Options", 1)))
		switch {
		case strings.HasSuffix(heading, "Flags"):
			p.addFlags(body)
		case strings.HasSuffix(heading, "Commands"):
			if err := m.writeSubcommands(p, words, section, body); err != nil {
				return err
			}
		default:
			p.addVerbatim(body)
		}
	}
	return p.save(seeAlso...)
}

// writeSubcommands writes a page for each line of list, and refers to it in the parent's page.
func (m manual) writeSubcommands(parent *page, words []string, section int, list string) error {
	name := strings.Join(words, "-")
	for line := range strings.SplitSeq(list, "\n") {
		word, summary, _ := strings.Cut(strings.TrimSpace(line), " ")
		summary = strings.TrimSpace(summary)
		parent.addTerm(fmt.Sprintf("%s-%s(%d)", name, word, section))
		parent.addText(summary)
		if err := m.writeCommand(append(slices.Clone(words), word), section, summary,
			fmt.Sprintf("%s(%d)", name, section)); err != nil {
			return err
		}
	}
	return nil
}

func (p *page) addFlags(list string) {
	for line := range strings.SplitSeq(list, "\n") {
		if match := helpFlag.FindStringSubmatch(line); match != nil {
			p.addTerm(strings.TrimSpace(match[1]))
			p.addText(match[2])
		} else { // a further line of the description
			p.addMacro(".br")
			p.addText(strings.TrimSpace(line))
		}
	}
}
