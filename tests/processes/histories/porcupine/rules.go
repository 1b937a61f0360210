package main

import (
	"fmt"
	"sort"

	"github.com/anishathalye/porcupine"
	"olympos.io/encoding/edn"
)

// Observers may be late, and may miss a leader. But they see leaders in their order, each with what it has proclaimed, in the order
// in which it did. Tokens grow from leader to leader, and values from one proclamation to the next.
func observers(done []porcupine.Operation) (wrong []string) {
	// By the value, since each is proclaimed once. The token is 0 if the leader was never told its own.
	leaders := map[any]int64{}
	for _, one := range done {
		switch asked := one.Input.(event); asked.F {
		case "campaign":
			leaders[asked.Value] = 0
			if one.Output != nil {
				leaders[asked.Value] = one.Output.(event).Value.(int64)
			}
		case "proclaim":
			pair := asked.Value.([]any)
			leaders[pair[1]] = pair[0].(int64)
		}
	}
	type sight struct{ token, value int64 }
	last := map[int]sight{}
	for _, one := range done {
		if one.Input.(event).F != "observe" {
			continue
		}
		for _, pair := range one.Output.(event).Value.([]any) {
			now := sight{pair.([]any)[0].(int64), pair.([]any)[1].(int64)}
			leader, known := leaders[now.value]
			if !known || leader != 0 && leader != now.token {
				wrong = append(wrong, fmt.Sprintf("observer %d saw %v, which that leader has not proclaimed", one.ClientId, now))
			}
			before := last[one.ClientId]
			if now.token < before.token || now.token == before.token && now.value < before.value {
				wrong = append(wrong, fmt.Sprintf("observer %d saw %v after %v", one.ClientId, now, before))
			}
			last[one.ClientId] = now
		}
	}
	return wrong
}

// A key was written or deleted at a revision.
type change struct{ revision, key int64 }

// Watchers are told every change after the revision that they name, once and in order, up to the last that they are told of. They are told
// what reads at each revision see, and what writers were told.
func watchers(done []porcupine.Operation) (wrong []string) {
	say := func(words string, values ...any) { wrong = append(wrong, fmt.Sprintf(words, values...)) }
	// All that anybody was told, by whoever it was.
	values := map[change]any{}
	learn := func(told any) change {
		part := told.([]any)
		at := change{part[0].(int64), part[1].(int64)}
		if before, known := values[at]; known && before != part[2] {
			say("key %d got the value %v at revision %d, and %v", at.key, before, at.revision, part[2])
		}
		values[at] = part[2]
		return at
	}
	var watches []watch
	for _, one := range done {
		if one.Output == nil {
			continue
		}
		told := one.Output.(event).Value.([]any)
		switch asked := one.Input.(event); asked.F {
		case "write":
			for _, part := range told {
				learn(part)
			}
		case "read":
			for _, part := range told[1].([]any) {
				learn(part)
			}
		case "watch":
			watches = append(watches, follow(one.ClientId, asked.Value.(int64), told, learn, say))
		}
	}
	changes := make([]change, 0, len(values))
	for at := range values {
		changes = append(changes, at)
	}
	sort.Slice(changes, func(i, j int) bool { return changes[i].revision < changes[j].revision })
	after := func(revision int64) int {
		return sort.Search(len(changes), func(i int) bool { return changes[i].revision > revision })
	}
	for _, watch := range watches {
		for _, at := range changes[after(watch.from):after(watch.to)] {
			if !watch.seen[at] {
				say("watcher %d has seen all from %d to %d, but not %v", watch.process, watch.from+1, watch.to, at)
			}
		}
	}
	for _, one := range done {
		if one.Output == nil || one.Input.(event).F != "read" {
			continue
		}
		told := one.Output.(event).Value.([]any)
		revision, found := told[0].(int64), map[int64]int64{}
		for _, part := range told[1].([]any) {
			found[part.([]any)[1].(int64)] = part.([]any)[0].(int64)
			if written := part.([]any)[0].(int64); written > revision {
				say("a read at revision %d found what was written at %d", revision, written)
			}
		}
		// The last change of each key up to there is what the read has found.
		judged := map[int64]bool{}
		for i := after(revision) - 1; i >= 0 && revision-changes[i].revision < 1000; i-- {
			at := changes[i]
			if judged[at.key] {
				continue
			}
			judged[at.key] = true
			is, exists := found[at.key]
			switch {
			case exists && is != at.revision:
				say("a read at revision %d found key %d as it was at %d, and not at %d", revision, at.key, is, at.revision)
			case !exists && values[at] != nil && covered(watches, at.revision, revision):
				say("a read at revision %d did not find key %d, which was written at %d", revision, at.key, at.revision)
			}
		}
	}
	return wrong
}

// What a watcher was told by one connection.
type watch struct {
	process int
	// It has seen what changed after `from`, up to `to`.
	from, to int64
	seen     map[change]bool
}

func follow(process int, from int64, told []any, learn func(any) change, say func(string, ...any)) watch {
	now := watch{process, from, from, map[change]bool{}}
	progress := from
	for _, part := range told {
		switch pair := part.([]any); pair[0] {
		case edn.Keyword("progress"):
			progress = max(progress, pair[1].(int64))
		case edn.Keyword("split"):
			say("watcher %d received revision %d in two responses", process, pair[1])
		case edn.Keyword("compacted"):
			if pair[1].(int64) <= from+1 {
				say("watcher %d was refused revision %d, but only those before %d are compacted", process, from+1, pair[1])
			}
		default:
			at := learn(part)
			switch {
			case now.seen[at]:
				say("watcher %d was told twice of %v", process, at)
			case at.revision <= progress:
				say("watcher %d was told of %v after it had seen all up to %d", process, at, progress)
			case at.revision < now.to:
				say("watcher %d was told of %v after revision %d", process, at, now.to)
			}
			now.seen[at] = true
			now.to = max(now.to, at.revision)
		}
		now.to = max(now.to, progress)
	}
	return now
}

// Whether some watcher would have been told of a deletion between the two.
func covered(watches []watch, from, to int64) bool {
	for _, watch := range watches {
		if watch.from <= from && to <= watch.to {
			return true
		}
	}
	return false
}
