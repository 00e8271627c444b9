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

	// All jobs use one file, which the first of them writes. A read of blocks that were never written would not
	// reach the disk.
	runtime := fmt.Sprintf("--runtime=%dms", trialTime.Milliseconds())
	for _, j := range fioJobs {
		l.Begin(j.name + " (fio)")
		args := append(strings.Fields(j.options), "--name=limit", "--filename="+filepath.Join(dir, "limit"))
		args = append(args, "--direct=1", "--output-format=json", fmt.Sprint("--size=", l.Bytes), runtime)
		out, err := exec.CommandContext(ctx, path, append(args, "--ioengine=io_uring")...).Output()
		if err != nil { // containers often forbid io_uring
			out, err = exec.CommandContext(ctx, path, append(args, "--ioengine=libaio")...).Output()
		}
		if err != nil {
			return found, fmt.Errorf("fio %s: %w", strings.Join(args, " "), err)
		}

		job, err := ParseFio(string(out))
		if err != nil {
			return found, err
		}
		found = append(found, Limit{j.name + "_fio", job.Rate(j.unit), j.unit, "fio " + j.options})
	}
	return found, nil
}

// FioJob is fio's report on one job.
type FioJob struct {
	Options     map[string]string  `json:"job options"`
	Depths      map[string]float64 `json:"iodepth_level"` // percent of the submissions, by queue depth
	Read, Write struct {
		Bandwidth float64 `json:"bw_bytes"`
		IOPS      float64 `json:"iops"`
		IOs       int     `json:"total_ios"`
	}
}

// ParseFio parses the JSON output of a single job.
func ParseFio(out string) (*FioJob, error) {
	var r struct{ Jobs []FioJob }
	_, object, _ := strings.Cut(out, "{") // warnings may precede it
	if err := json.Unmarshal([]byte("{"+object), &r); err != nil || len(r.Jobs) != 1 {
		return nil, errors.Join(errors.New("parse fio output: unexpected format"), err)
	}
	return &r.Jobs[0], nil
}

// Rate returns the bandwidth if unit is [MiBps], and otherwise the operations per second.
func (j *FioJob) Rate(unit string) float64 {
	if unit == MiBps {
		return (j.Read.Bandwidth + j.Write.Bandwidth) / (1 << 20)
	}
	return j.Read.IOPS + j.Write.IOPS
}
