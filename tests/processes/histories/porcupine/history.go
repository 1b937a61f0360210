package main

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"

	"github.com/anishathalye/porcupine"
	"olympos.io/encoding/edn"
)

// A line of a history.
type event struct {
	Type    edn.Keyword
	Process int
	F       edn.Keyword
	Value   any
	Time    int64
}

// Operations that change nothing. Without an answer they say nothing, either.
var reads = map[edn.Keyword]bool{"read": true, "leader": true, "observe": true, "watch": true}

// What clients asked for (Input), and what they were told (Output); nil if the outcome is unknown.
func operations(path string) ([]porcupine.Operation, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	decoder := edn.NewDecoder(file)
	open := map[int]event{}
	var done []porcupine.Operation
	for {
		var next event
		if err := decoder.Decode(&next); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		if next.Type == "invoke" {
			open[next.Process] = next
			continue
		}
		asked, known := open[next.Process]
		if !known {
			return nil, fmt.Errorf("%s: process %d ends what it has not begun", path, next.Process)
		}
		if next.Type == "info" {
			continue
		}
		delete(open, next.Process)
		if next.Type == "ok" {
			done = append(done, porcupine.Operation{
				ClientId: next.Process, Input: asked, Call: asked.Time, Output: next, Return: next.Time,
			})
		}
	}
	// They may take effect at any later time.
	for process, asked := range open {
		if !reads[asked.F] {
			done = append(done, porcupine.Operation{ClientId: process, Input: asked, Call: asked.Time, Return: math.MaxInt64})
		}
	}
	return done, nil
}
