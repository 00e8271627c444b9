package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"os"
)

// Tree says which files a client makes.
type Tree struct {
	Files  int  `json:"files"`   // of each client
	Bytes  int  `json:"bytes"`   // in each file, or in the largest when they are mixed
	Shared bool `json:"shared"`  // one directory for all clients instead of one for each
	PerDir int  `json:"per_dir"` // files in a directory below that; 0 means no directories
	Mixed  bool `json:"mixed"`   // sizes from 64 bytes up, as many from each power of two to the next
}

// top returns the directory that a client's files lie in.
func (t Tree) top(dir string, rank int) string {
	if t.Shared {
		return dir + "/shared"
	}
	return fmt.Sprintf("%s/client.%d", dir, rank)
}

func (t Tree) dirs() int {
	if t.PerDir == 0 {
		return 0
	}
	return (t.Files + t.PerDir - 1) / t.PerDir
}

func (t Tree) dir(dir string, rank, i int) string {
	if t.PerDir == 0 {
		return t.top(dir, rank)
	}
	return fmt.Sprintf("%s/dir.%d.%d", t.top(dir, rank), rank, i/t.PerDir)
}

// name returns the name of a client's file i.
func (t Tree) name(dir string, rank, i int) string {
	return fmt.Sprintf("%s/file.%d.%d", t.dir(dir, rank, i), rank, i)
}

// size returns how many bytes a client's file i has.
func (t Tree) size(rank, i int) int {
	if !t.Mixed || t.Bytes <= 64 {
		return t.Bytes
	}
	x := mix(uint64(rank)<<32 | uint64(i))
	most := min(64<<(x%uint64(bits.Len(uint(t.Bytes/64)))), t.Bytes)
	return most/2 + int(x>>40)%(most/2) + 1
}

func (j *Job) fileContent(rank, i int) content { return contentOf(j.Seed, rank<<32|i, j.Latest) }

// other returns the client whose files this one works on once they are made: what a client has made itself, it may remember.
func (j *Job) other() int { return (j.Rank + j.Stride) % j.Clients }

func makeDirs(_ context.Context, fsys files, j *Job) (*work, error) {
	return &work{count: j.Tree.dirs(), do: func(i int, _ []byte) (int64, error) {
		return 0, fsys.MkdirAll(j.Tree.dir(j.Dir, j.Rank, i*j.Tree.PerDir), 0o755)
	}}, nil
}

func createFiles(_ context.Context, fsys files, j *Job) (*work, error) {
	return &work{
		count: j.Tree.Files, buffer: j.Tree.Bytes,
		before: func(i int, p []byte) { j.fileContent(j.Rank, i).fill(p[:j.Tree.size(j.Rank, i)], 0) },
		do: func(i int, p []byte) (int64, error) {
			f, err := fsys.OpenFile(j.Tree.name(j.Dir, j.Rank, i), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
			if err != nil {
				return 0, err
			}
			n := 0
			if p = p[:j.Tree.size(j.Rank, i)]; len(p) > 0 {
				n, err = f.WriteAt(p, 0)
			}
			return int64(n), errors.Join(err, f.Close())
		},
	}, nil
}

func statFiles(_ context.Context, fsys files, j *Job) (*work, error) {
	rank := j.other()
	return &work{count: j.Tree.Files, do: func(i int, _ []byte) (int64, error) {
		name := j.Tree.name(j.Dir, rank, i)
		info, err := fsys.Stat(name)
		if want := int64(j.Tree.size(rank, i)); err == nil && info.Size() != want {
			err = fmt.Errorf("%s has %d bytes, and %d were written", name, info.Size(), want)
		}
		return 0, err
	}}, nil
}

func readFiles(_ context.Context, fsys files, j *Job) (*work, error) {
	rank := j.other()
	return &work{
		count: j.Tree.Files, buffer: j.Tree.Bytes + 1,
		do: func(i int, p []byte) (int64, error) {
			name := j.Tree.name(j.Dir, rank, i)
			f, err := fsys.OpenFile(name, os.O_RDONLY, 0)
			if err != nil {
				return 0, err
			}
			want := j.Tree.size(rank, i)
			n, err := f.ReadAt(p[:want+1], 0)
			if errors.Is(err, io.EOF) {
				err = nil
			}
			if err == nil && n != want {
				err = fmt.Errorf("%s has not the %d bytes that were written", name, want)
			}
			return int64(n), errors.Join(err, f.Close())
		},
		after: func(i int, p []byte) error {
			return j.fileContent(rank, i).check(j.Tree.name(j.Dir, rank, i), p[:j.Tree.size(rank, i)], 0)
		},
	}, nil
}

func removeFiles(_ context.Context, fsys files, j *Job) (*work, error) {
	return &work{count: j.Tree.Files, do: func(i int, _ []byte) (int64, error) {
		return 0, fsys.Remove(j.Tree.name(j.Dir, j.other(), i))
	}}, nil
}
