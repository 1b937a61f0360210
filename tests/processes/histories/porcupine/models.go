package main

import (
	"fmt"
	"strings"

	"github.com/anishathalye/porcupine"
	"olympos.io/encoding/edn"
)

// One key, which can be read, written, and written if it has a value. A deletion writes nil.
var register = porcupine.Model{
	Init: func() any { return nil },
	Step: func(state, input, output any) (bool, any) {
		asked := input.(event)
		switch asked.F {
		case "read":
			return output.(event).Value == state, state
		case "write":
			return true, asked.Value
		default:
			pair := asked.Value.([]any)
			if state == pair[0] {
				return true, pair[1]
			}
			return output == nil, state
		}
	},
	DescribeOperation: describe,
}

// Some lists. Transactions read them, and append to them. The key of each is its place, modulo their number.
type lists [3]string

var transactions = porcupine.Model{
	Init: func() any { return lists{} },
	Step: func(state, input, output any) (bool, any) {
		now, value := state.(lists), input.(event).Value
		if output != nil {
			value = output.(event).Value
		}
		for _, part := range value.([]any) {
			part := part.([]any)
			list := &now[part[1].(int64)%int64(len(now))]
			if part[0] == edn.Keyword("append") {
				*list += fmt.Sprint(part[2], " ")
				continue
			}
			seen := ""
			if values, some := part[2].([]any); some {
				seen = strings.Trim(fmt.Sprint(values), "[]") + " "
			}
			if output != nil && seen != *list {
				return false, state
			}
		}
		return true, now
	},
	DescribeOperation: describe,
}

// A lock or an office, and what only its holder writes.
type tenure struct {
	// That of the last holder. Each has a larger one than those before it.
	token int64
	// It was given back. A lease may also end without a word, so a refusal is always right.
	ended bool
	// What a leader has proclaimed, and what was written under the token.
	proclaimed, written any
}

var tenures = porcupine.Model{
	Init: func() any { return tenure{} },
	Step: func(state, input, output any) (bool, any) {
		now, asked := state.(tenure), input.(event)
		switch asked.F {
		case "acquire", "campaign":
			// Whoever was not told its token has one all the same.
			token := now.token + 1
			if output != nil {
				token = output.(event).Value.(int64)
			}
			return token > now.token, tenure{token: token, proclaimed: asked.Value, written: now.written}
		case "read":
			return output.(event).Value == now.written, now
		case "leader":
			return !now.ended && output.(event).Value == now.proclaimed, now
		case "release", "resign":
			now.ended = now.ended || asked.Value == now.token
			return true, now
		}
		pair := asked.Value.([]any)
		if now.ended || pair[0] != now.token {
			return output == nil, now
		}
		if asked.F == "proclaim" {
			now.proclaimed = pair[1]
		} else {
			now.written = pair[1]
		}
		return true, now
	},
	DescribeOperation: describe,
}

func describe(input, output any) string {
	asked := input.(event)
	if output == nil {
		return fmt.Sprint(asked.F, " ", asked.Value, " -> ?")
	}
	return fmt.Sprint(asked.F, " ", asked.Value, " -> ", output.(event).Value)
}
