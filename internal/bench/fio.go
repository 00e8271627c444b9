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

// fioJobs are the limits that fio measures as well, with its options and their units.
var fioJobs = []struct{ name, options, unit string }{
	{DiskWrite, "--rw=write --bs=4m --iodepth=16 --end_fsync=1", MiBps},
	{DiskRead, "--rw=read --bs=4m --iodepth=16", MiBps},
	{DiskWrite4K, "--rw=randwrite --bs=4k --iodepth=32 --time_based", Persec},
	{DiskRead4K, "--rw=randread --bs=4k --iodepth=32 --time_based", Persec},
}

// byFio measures the disk with fio, so that nobody has to trust our own engine. Without fio there are no figures.
func (l Limits) byFio(ctx context.Context) (found []Limit, err error) {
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
		l.Begin(j.name + " by fio")
		args := append(strings.Fields(j.options), "--name=limit", "--filename="+filepath.Join(dir, "limit"), "--direct=1",
			"--output-format=json", fmt.Sprintf("--size=%d", l.Bytes), fmt.Sprintf("--runtime=%dms", l.Time.Milliseconds()))
		out, err := exec.CommandContext(ctx, path, append(args, "--ioengine=io_uring")...).Output()
		if err != nil { // containers often forbid io_uring
			out, err = exec.CommandContext(ctx, path, append(args, "--ioengine=libaio")...).Output()
		}
		if err != nil {
			return found, fmt.Errorf("fio %s: %w", strings.Join(args, " "), err)
		}
		value, err := fioValue(out, j.unit)
		if err != nil {
			return found, err
		}
		found = append(found, Limit{Name: j.name + "_fio", Value: value, Unit: j.unit, By: "fio " + j.options})
	}
	return found, nil
}

// fioValue reads the rate that fio reached; a job only reads or only writes.
func fioValue(out []byte, unit string) (float64, error) {
	type way struct {
		Bytes float64 `json:"bw_bytes"`
		IOPS  float64 `json:"iops"`
	}
	var r struct {
		Jobs []struct{ Read, Write way }
	}
	if i := strings.IndexByte(string(out), '{'); i > 0 { // it may begin with notes
		out = out[i:]
	}
	if err := json.Unmarshal(out, &r); err != nil || len(r.Jobs) != 1 {
		return 0, errors.Join(errors.New("fio printed something unknown"), err)
	}
	j := r.Jobs[0]
	if unit == MiBps {
		return (j.Read.Bytes + j.Write.Bytes) / (1 << 20), nil
	}
	return j.Read.IOPS + j.Write.IOPS, nil
}
