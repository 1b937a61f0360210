package main

import (
	"strings"
	"testing"

	"github.com/anishathalye/porcupine"
	"olympos.io/encoding/edn"
)

// Operations of one process, each as "function asked -> told".
func history(t *testing.T, lines ...string) (done []porcupine.Operation) {
	read := func(text string) (value any) {
		if err := edn.UnmarshalString(text, &value); err != nil {
			t.Fatalf("%s: %v", text, err)
		}
		return value
	}
	for _, line := range lines {
		asked, told, _ := strings.Cut(line, " -> ")
		function, value, _ := strings.Cut(asked, " ")
		f := edn.Keyword(function)
		done = append(done, porcupine.Operation{Input: event{F: f, Value: read(value)}, Output: event{F: f, Value: read(told)}})
	}
	return done
}

func expect(t *testing.T, rules func([]porcupine.Operation) []string, words string, lines ...string) {
	t.Helper()
	wrong := strings.Join(rules(history(t, lines...)), "\n")
	if (words == "") != (wrong == "") || !strings.Contains(wrong, words) {
		t.Errorf("%v\n  is judged with %q, and not with %q", strings.Join(lines, "; "), wrong, words)
	}
}

func TestObserversSeeLeadersInOrder(t *testing.T) {
	leaders := []string{"campaign 1 -> 10", "proclaim [10 2] -> [10 2]", "campaign 3 -> 12"}
	for seen, words := range map[string]string{
		"[[10 1] [10 2] [12 3]]": "",
		"[[10 1] [12 3] [12 3]]": "",
		"[[12 3] [10 2]]":        "after {12 3}",
		"[[10 2] [10 1]]":        "after {10 2}",
		"[[10 3]]":               "has not proclaimed",
		"[[12 4]]":               "has not proclaimed",
	} {
		expect(t, observers, words, append(leaders, "observe nil -> "+seen)...)
	}
}

func TestWatchersSeeEveryChangeOnceAndInOrder(t *testing.T) {
	// Key 0 is written at 4 and 6, and deleted at 8; key 1 is written at 6.
	writes := []string{"write nil -> [[4 0 1]]", "write nil -> [[6 0 2] [6 1 2]]", "write nil -> [[8 0 nil]]"}
	for seen, words := range map[string]string{
		"watch 3 -> [[4 0 1] [:progress 5] [6 0 2] [6 1 2] [8 0 nil] [:progress 9]]": "",
		"watch 4 -> [[6 0 2] [6 1 2]]":               "",
		"watch 4 -> []":                              "",
		"watch 3 -> [[:compacted 5]]":                "",
		"watch 4 -> [[:compacted 5]]":                "only those before 5",
		"watch 3 -> [[6 0 2] [6 1 2]]":               "but not {4 0}",
		"watch 3 -> [[4 0 1] [6 0 2]]":               "but not {6 1}",
		"watch 4 -> [[:progress 6]]":                 "but not {6 0}",
		"watch 3 -> [[4 0 1] [4 0 1]]":               "twice",
		"watch 3 -> [[6 0 2] [6 1 2] [4 0 1]]":       "after revision 6",
		"watch 3 -> [[4 0 1] [:progress 6] [6 0 2]]": "after it had seen all up to 6",
		"watch 4 -> [[6 0 2] [6 1 3]]":               "got the value",
		"read nil -> [7 [[6 0 2] [6 1 2]]]":          "",
		"read nil -> [8 [[6 1 2]]]":                  "",
		"read nil -> [7 [[4 0 1] [6 1 2]]]":          "as it was at 4",
		"read nil -> [5 [[6 0 2]]]":                  "what was written at 6",
	} {
		expect(t, watchers, words, append(writes, seen)...)
	}
	// A change that no read sees.
	expect(t, watchers, "did not find key 1", append(writes, "watch 3 -> [[4 0 1] [6 0 2] [6 1 2]]", "read nil -> [6 [[6 0 2]]]")...)
}
