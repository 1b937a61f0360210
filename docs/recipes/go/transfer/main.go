// Transfers between two balances, with the software transactional memory (STM) of etcd's Go client.
//
//	transfer FROM TO AMOUNT...    moves each AMOUNT from balances/FROM to balances/TO, in a transaction of its own
//
// Any number of these processes can run at once. The sum of the balances never changes, and no balance becomes negative.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// How long one transfer may last, with all its retries.
const timeout = time.Minute

func main() {
	if len(os.Args) < 4 || os.Getenv("ETCD") == "" {
		log.Fatal("usage: ETCD=HOST:PORT transfer FROM TO AMOUNT...")
	}
	var amounts []int64
	for _, word := range os.Args[3:] {
		amount, err := strconv.ParseInt(word, 10, 64)
		if err != nil || amount <= 0 {
			log.Fatalf("the amount %q is not a positive integer", word)
		}
		amounts = append(amounts, amount)
	}
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints:            strings.Split(os.Getenv("ETCD"), ","),
		DialKeepAliveTime:    5 * time.Second,
		DialKeepAliveTimeout: 3 * time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}
	defer etcd.Close()
	for _, amount := range amounts {
		// After a timeout or a lost connection, the transfer may have been applied, so it is not repeated.
		if err := transfer(etcd, "balances/"+os.Args[1], "balances/"+os.Args[2], amount); err != nil {
			log.Fatal(err)
		}
		fmt.Println("transferred", amount)
	}
}

func transfer(etcd *clientv3.Client, from, to string, amount int64) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	// The STM calls this function again after each conflict. If the function returns an error, nothing is written.
	apply := func(stm concurrency.STM) error {
		if err := add(stm, from, -amount); err != nil {
			return err
		}
		return add(stm, to, amount)
	}
	for {
		_, err := concurrency.NewSTM(etcd, apply, concurrency.WithAbortContext(ctx))
		// The STM reads all keys at the revision of its first read, which a compaction can remove. Nothing has been
		// written then, so the transfer can be repeated.
		if !errors.Is(err, rpctypes.ErrCompacted) {
			return err
		}
	}
}

// add changes a balance. The STM holds the write back until the commit, and later reads of the key see it.
func add(stm concurrency.STM, key string, amount int64) error {
	balance, err := strconv.ParseInt(stm.Get(key), 10, 64)
	if err != nil {
		return fmt.Errorf("%s is missing, or is not an integer", key)
	}
	if balance+amount < 0 {
		return fmt.Errorf("refused: %s is %d, and cannot change by %d", key, balance, amount)
	}
	stm.Put(key, strconv.FormatInt(balance+amount, 10))
	return nil
}
