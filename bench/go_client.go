// A load of etcd.py: concurrent callers that share one clientv3 client. It prints their calls a second and in all.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const keys = 1000

func main() {
	endpoint := flag.String("endpoint", "", "host:port of the node")
	work := flag.String("work", "put", "put or read")
	callers := flag.Int("callers", 100, "number of concurrent callers")
	duration := flag.Duration("duration", time.Second, "length of the run")
	deadlines := flag.Bool("deadlines", false, "give each call a deadline")
	flag.Parse()

	client, err := clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	value := strings.Repeat("v", 256)
	call := func(key string) error {
		ctx := context.Background()
		if *deadlines {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
		}
		if *work == "put" {
			_, err := client.Put(ctx, key, value)
			return err
		}
		response, err := client.Get(ctx, key)
		if err == nil && (len(response.Kvs) != 1 || string(response.Kvs[0].Value) != value) {
			return fmt.Errorf("%s does not have the value that was put", key)
		}
		return err
	}

	var calls atomic.Int64
	var running sync.WaitGroup
	began := time.Now()
	for caller := 0; caller < *callers; caller++ {
		running.Add(1)
		go func() {
			defer running.Done()
			for time.Since(began) < *duration || calls.Load() < keys {
				if err := call(fmt.Sprintf("go/%04d", calls.Add(1)%keys)); err != nil {
					log.Fatal(err)
				}
			}
		}()
	}
	running.Wait()
	fmt.Println(float64(calls.Load()) / time.Since(began).Seconds(), calls.Load())
}
