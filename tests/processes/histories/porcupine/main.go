// Judges the histories of a directory: was anybody told something wrong?
//
//	go run . DIR [KIND]...
//
// Porcupine looks for an order of all operations, each between its beginning and its end, in which everybody was told the truth.
// What has no such order, since it may be late, is judged by rules. A file that is refused is named, with the reason or a drawing.
// The status is 1 then, and 2 if there was no time to decide.
package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// The time to judge one file.
const limit = time.Minute

// A reader needs no more of what is wrong.
const shown = 5

// Each kind of histories has a directory of its own, and a model, rules, or both.
var kinds = []struct {
	name  string
	model *porcupine.Model
	rules func([]porcupine.Operation) []string
}{
	{"registers", &register, nil},
	{"appends", &transactions, nil},
	{"locks", &tenures, nil},
	{"elections", &tenures, observers},
	{"watches", nil, watchers},
}

func main() {
	if len(os.Args) < 2 {
		fmt.Fprintln(os.Stderr, "usage: porcupine DIR [KIND]...")
		os.Exit(2)
	}
	directory, chosen := os.Args[1], os.Args[2:]
	worst, found := 0, 0
	for _, kind := range kinds {
		if len(chosen) > 0 && !slices.Contains(chosen, kind.name) {
			continue
		}
		found++
		files, _ := filepath.Glob(filepath.Join(directory, kind.name, "*.edn"))
		status, judged := 0, 0
		if len(files) == 0 {
			status = 2
		}
		for _, path := range files {
			done, err := operations(path)
			if err != nil {
				fmt.Fprintln(os.Stderr, err)
				status = worse(status, 2)
				continue
			}
			judged += len(done)
			if kind.model != nil {
				status = worse(status, search(path, *kind.model, done))
			}
			if kind.rules != nil {
				wrong := kind.rules(done)
				for _, words := range wrong[:min(len(wrong), shown)] {
					fmt.Printf("%s: %s\n", path, words)
					status = 1
				}
			}
		}
		verdict := []string{"right", "WRONG", "not decided"}[status]
		if len(files) == 0 {
			verdict = "there are none"
		}
		fmt.Printf("%-9s  %s: %d operations in %d files\n", kind.name, verdict, judged, len(files))
		worst = worse(worst, status)
	}
	if found < max(1, len(chosen)) {
		fmt.Fprintln(os.Stderr, "the kinds are registers, appends, locks, elections and watches")
		os.Exit(2)
	}
	os.Exit(worst)
}

// Something wrong is worse than something undecided.
func worse(one, other int) int {
	if one == 1 || other == 0 {
		return one
	}
	return other
}

// Looks for an order in which all answers are right, and draws how far it came.
func search(path string, model porcupine.Model, done []porcupine.Operation) int {
	done = slices.DeleteFunc(slices.Clone(done), func(one porcupine.Operation) bool {
		return one.Input.(event).F == "observe"
	})
	result, info := porcupine.CheckOperationsVerbose(model, done, limit)
	switch result {
	case porcupine.Ok:
		return 0
	case porcupine.Unknown:
		fmt.Printf("%s: not decided in %v\n", path, limit)
		return 2
	}
	drawing := strings.TrimSuffix(path, ".edn") + ".html"
	if err := porcupine.VisualizePath(model, info, drawing); err != nil {
		drawing = err.Error()
	}
	fmt.Printf("%s: there is no order in which all answers are right: %s\n", path, drawing)
	return 1
}
