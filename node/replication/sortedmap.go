package replication

import (
	"iter"
	"slices"
	"sort"
)

// maxPageEntries lets half a page of 24-byte entries, with its header, just fit an allocation size class.
const maxPageEntries = 126

// sortedMap is an ordered map that takes little more memory than its entries. A B-tree that is filled
// in ascending order takes twice as much, as can a built-in map, which also never shrinks.
type sortedMap[K, V any] struct {
	compare func(K, K) int
	pages   [][]sortedEntry[K, V] // in order; none is empty
	len     int
}

type sortedEntry[K, V any] struct {
	value V // first, because an empty last field is padded
	key   K
}

// find returns the position of key, or where to insert it.
func (m *sortedMap[K, V]) find(key K) (page, i int, found bool) {
	if m.len == 0 {
		return 0, 0, false
	}
	page = sort.Search(len(m.pages)-1, func(p int) bool { return m.compare(key, m.pages[p+1][0].key) < 0 })
	entries := m.pages[page]
	i, found = sort.Find(len(entries), func(i int) int { return m.compare(key, entries[i].key) })
	return page, i, found
}

func (m *sortedMap[K, V]) get(key K) (value V, found bool) {
	page, i, found := m.find(key)
	if found {
		value = m.pages[page][i].value
	}
	return value, found
}

func (m *sortedMap[K, V]) has(key K) bool {
	_, _, found := m.find(key)
	return found
}

func (m *sortedMap[K, V]) set(key K, value V) (added bool) {
	page, i, found := m.find(key)
	if found {
		m.pages[page][i].value = value
		return false
	}
	m.len++
	if m.len == 1 {
		m.pages = append(m.pages, nil)
	}
	entries := slices.Insert(m.pages[page], i, sortedEntry[K, V]{value, key})
	m.pages[page] = entries
	if len(entries) == maxPageEntries {
		const half = maxPageEntries / 2 // copied, so that the half that stops growing has no spare capacity
		m.pages = slices.Replace(m.pages, page, page+1, slices.Clone(entries[:half]), slices.Clone(entries[half:]))
	}
	return true
}

func (m *sortedMap[K, V]) delete(key K) {
	page, i, found := m.find(key)
	if !found {
		return
	}
	m.len--
	switch entries := slices.Delete(m.pages[page], i, i+1); {
	case len(entries) == 0:
		m.pages = slices.Delete(m.pages, page, page+1)
	case len(entries) < cap(entries)/4:
		m.pages[page] = slices.Clone(entries)
	default:
		m.pages[page] = entries
	}
}

// ascend yields the entries from the given key on. m must not change meanwhile.
func (m *sortedMap[K, V]) ascend(from K) iter.Seq2[K, V] {
	return func(yield func(K, V) bool) {
		for page, i, _ := m.find(from); page < len(m.pages); page, i = page+1, 0 {
			for _, e := range m.pages[page][i:] {
				if !yield(e.key, e.value) {
					return
				}
			}
		}
	}
}

func (m *sortedMap[K, V]) listKeys() []K {
	keys := make([]K, 0, m.len)
	for _, entries := range m.pages {
		for _, e := range entries {
			keys = append(keys, e.key)
		}
	}
	return keys
}
