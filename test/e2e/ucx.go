//go:build ucx

package e2e

func init() {
	suffix += "-ucx"
	buildTags += ",ucx"
}
