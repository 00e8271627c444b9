package bench

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// fioJobs lists the limits that are also measured with fio.
var fioJobs = []struct{ name, options, unit string }{
	{DiskWrite, "--rw=write --bs=4m --iodepth=16 --end_fsync=1", MiBps},
	{DiskRead, "--rw=read --bs=4m --iodepth=16", MiBps},
	{DiskWrite4K, "--rw=randwrite --bs=4k --iodepth=32 --time_based", PerSec},
	{DiskRead4K, "--rw=randread --bs=4k --iodepth=32 --time_based", PerSec},
}

// runFio measures the disk with fio as an independent cross-check. It returns no results if fio is
// not installed.
func (l Limits) runFio(ctx context.Context) (found []Limit, err error) {
	path, err := exec.LookPath("fio")
	if err != nil {
		return nil, nil
	}
	dir, err := os.MkdirTemp(l.Dir, ".benchfs-fio-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	for _, j := range fioJobs {
		l.Begin(j.name + " (fio)")
		args := append(strings.Fields(j.options), "--name=limit", "--filename="+filepath.Join(dir, "limit"), "--direct=1",
			"--output-format=json", fmt.Sprintf("--size=%d", l.Bytes), fmt.Sprintf("--runtime=%dms", l.Time.Milliseconds()))
		out, err := exec.CommandContext(ctx, path, append(args, "--ioengine=io_uring")...).Output()
		if err != nil { // containers often forbid io_uring
			out, err = exec.CommandContext(ctx, path, append(args, "--ioengine=libaio")...).Output()
		}
		if err != nil {
			return found, fmt.Errorf("fio %s: %w", strings.Join(args, " "), err)
		}
		value, err := parseFioRate(out, j.unit)
		if err != nil {
			return found, err
		}
		found = append(found, Limit{Name: j.name + "_fio", Value: value, Unit: j.unit, By: "fio " + j.options})
	}
	return found, nil
}

// parseFioRate extracts the rate from fio's JSON output. Each job either reads or writes.
func parseFioRate(out []byte, unit string) (float64, error) {
	type ioStats struct {
		Bytes float64 `json:"bw_bytes"`
		IOPS  float64 `json:"iops"`
	}
	var r struct {
		Jobs []struct{ Read, Write ioStats }
	}
	if i := strings.IndexByte(string(out), '{'); i > 0 { // skip warnings before the JSON
		out = out[i:]
	}
	if err := json.Unmarshal(out, &r); err != nil || len(r.Jobs) != 1 {
		return 0, errors.Join(errors.New("parse fio output: unexpected format"), err)
	}
	j := r.Jobs[0]
	if unit == MiBps {
		return (j.Read.Bytes + j.Write.Bytes) / (1 << 20), nil
	}
	return j.Read.IOPS + j.Write.IOPS, nil
}
