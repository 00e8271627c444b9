package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/telemetry/push"
)

// pushBytes is how much text goes into one request: less than a store takes.
const pushBytes = 4 << 20

const importPath = "/api/v1/import/prometheus?"

type pushOptions struct {
	*app
	login       login
	http        string
	labels      []string
	openMetrics bool
	old         bool
	wait        time.Duration
	spool       string

	sender push.Sender
	stores []string // their URLs; nil until they are needed
}

func pushCommand(a *app) *cobra.Command {
	v := &pushOptions{app: a}
	cmd := &cobra.Command{
		Use:   "push [FILE...]",
		Short: "Store metrics of other programs",
		Long: `push reads metrics in Prometheus' or OpenMetrics' text format from files, or from the standard input, and stores them in the
cluster. Samples without a time are of now. It returns when everything is on disk, and tries again while no store can be reached.
With --spool the metrics wait in a directory then, and the next push with that directory delivers them first.`,
		Example: `  curl -s localhost:9100/metrics | benchfs push --label job=node --label instance=db1
  echo 'backup_seconds 312' | benchfs push --label job=backup --spool /var/spool/benchfs
  benchfs push --openmetrics --old last-year.txt`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if v.spool != "" && !cmd.Flags().Changed("wait") {
				v.wait = 0
			}
			return v.run(cmd.Context(), args)
		},
	}
	f := cmd.Flags()
	f.StringVar(&v.http, "http", "", "HTTP address of a node")
	f.StringArrayVar(&v.labels, "label", nil, "label for every series that has none of that name, as name=value")
	f.BoolVar(&v.openMetrics, "openmetrics", false, "the text is in OpenMetrics' format, whose times are in seconds")
	f.BoolVar(&v.old, "old", false, "take samples of any age")
	f.DurationVar(&v.wait, "wait", time.Minute, "how long to try again while no store takes the metrics")
	f.StringVar(&v.spool, "spool", "", "directory where metrics wait for the next push when no store takes them; --wait is 0 then, unless given")
	v.login.flags(cmd)
	return cmd
}

func (v *pushOptions) run(ctx context.Context, files []string) error {
	for _, l := range v.labels {
		if !strings.Contains(l, "=") {
			return usagef("--label %s is not name=value", l)
		}
	}
	c, base, err := v.login.client(v.http, time.Minute)
	if err != nil {
		return err
	}
	v.sender.Client = c
	if v.http != "" {
		v.stores = []string{base}
	}
	defer c.CloseIdleConnections()
	if v.spool != "" {
		return v.throughSpool(ctx, files)
	}
	return v.read(files, func(text []byte) error { return v.send(ctx, v.message(text)) })
}

// throughSpool puts everything on disk before it turns to the cluster, and then sends all that waits.
func (v *pushOptions) throughSpool(ctx context.Context, files []string) error {
	b := push.Backlog{Dir: v.spool, Lost: func(err error) { v.report(fmt.Errorf("metrics in %s given up: %w", v.spool, err)) }}
	if err := v.read(files, func(text []byte) error { return b.Add(ctx, v.message(text)) }); err != nil {
		v.report(err) // if the disk is full, sending makes room
	}
	err := b.Drain(ctx, func(m push.Message) error {
		if !strings.HasPrefix(m.URL, importPath) { // who can write there is not to ask anything else with this user's rights
			return fmt.Errorf("%w: no push has written it", push.ErrRefused)
		}
		return v.send(ctx, m)
	})
	if ctx.Err() == nil && (errors.As(err, new(awayError)) || errors.Is(err, push.ErrBusy)) {
		fmt.Fprintf(v.errs, "benchfs: warning: the metrics wait in %s: %v\n", v.spool, err)
		return nil
	}
	return err
}

// message returns the request for text that was just read. Its URL lacks the store.
func (v *pushOptions) message(text []byte) push.Message {
	form := url.Values{"extra_label": v.labels}
	if v.old {
		form.Set("old", "true")
	}
	if v.spool != "" {
		form.Set("timestamp", strconv.FormatInt(time.Now().UnixMilli(), 10))
	}
	m := push.Message{URL: importPath + form.Encode(), Text: "text/plain", Body: text}
	if v.openMetrics {
		m.Text = "application/openmetrics-text"
	}
	return m
}

// read sends the parts of the files, or of the standard input.
func (v *pushOptions) read(files []string, send func([]byte) error) error {
	if len(files) == 0 {
		return v.parts(v.in, send)
	}
	for _, name := range files {
		f, err := os.Open(name)
		if err != nil {
			return err
		}
		err = v.parts(f, send)
		f.Close() // it was only read
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// parts cuts text between lines and sends the parts. One that is full ends before the next family, if that begins soon.
func (v *pushOptions) parts(in io.Reader, send func([]byte) error) error {
	r := bufio.NewReaderSize(in, 1<<20)
	var part []byte
	flush := func() error {
		if len(part) == 0 {
			return nil
		}
		if part[len(part)-1] != '\n' {
			part = append(part, '\n')
		}
		if v.openMetrics {
			part = append(part, "# EOF\n"...)
		}
		err := send(part)
		part = part[:0]
		return err
	}
	for {
		line, err := r.ReadSlice('\n')
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("read the metrics: %w", err)
		}
		if len(part) > pushBytes || len(part) > pushBytes/2 && bytes.HasPrefix(line, []byte("# ")) {
			if err := flush(); err != nil {
				return err
			}
		}
		if !bytes.HasPrefix(line, []byte("# EOF")) {
			part = append(part, line...)
		}
		if err != nil {
			return flush()
		}
	}
}

// awayError says why no store takes metrics for now.
type awayError struct{ error }

func (e awayError) Unwrap() error { return e.error }

// send stores a part at the first store that takes it, and tries again for a while when none does.
func (v *pushOptions) send(ctx context.Context, m push.Message) error {
	if err := v.findStores(ctx); err != nil {
		if v.spool == "" || exitCode(err) == exitUsage || errors.Is(err, client.ErrUntrusted) {
			return err
		}
		return awayError{err}
	}
	path := m.URL
	for deadline := time.Now().Add(v.wait); ; {
		var err error
		for _, store := range v.stores {
			m.URL = store + path
			if _, err = v.sender.Send(ctx, m); err == nil || errors.Is(err, push.ErrRefused) || errors.As(err, new(*tls.CertificateVerificationError)) {
				return err
			}
		}
		if time.Now().After(deadline) {
			return awayError{err}
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// findStores asks the cluster where its stores are, unless that is known.
func (v *pushOptions) findStores(ctx context.Context) error {
	if v.stores != nil {
		return nil
	}
	t, err := known()
	if err != nil {
		return err
	}
	addrs, err := v.httpAddrs(ctx)
	for _, addr := range addrs {
		v.stores = append(v.stores, baseURL(t, addr))
	}
	return err
}
