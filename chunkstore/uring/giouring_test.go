//go:build giouring

package uring

func init() { constructors["giouring"] = NewGiouring }
