// Valkeygo writes a key with one valkey-go client, and reads it through the client-side cache of another.
// test_tenants.py describes the input and output.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/valkey-io/valkey-go"
)

func main() {
	writer, reader := connect(), connect()
	for number := 1; ; number++ {
		if err := round(writer, reader, number); err != nil {
			fmt.Println("error", err)
		} else {
			fmt.Println("ok", number)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func connect() valkey.Client {
	client, err := valkey.NewClient(valkey.MustParseURL(os.Getenv("CACHE_URI")))
	if err != nil {
		log.Fatal(err)
	}
	return client
}

// round ends when the reader has the new value in its cache, so a lost invalidation stops all progress.
func round(writer, reader valkey.Client, number int) error {
	ctx, tenant := context.Background(), os.Getenv("CACHE_USERNAME")
	key, value := fmt.Sprint("price:", number%8), fmt.Sprint(tenant, " ", number)
	if err := writer.Do(ctx, writer.B().Set().Key(key).Value(value).Build()).Error(); err != nil {
		return err
	}
	for {
		reply := reader.DoCache(ctx, reader.B().Get().Key(key).Cache(), time.Hour)
		found, err := reply.ToString()
		if err != nil || found == value && reply.IsCacheHit() {
			return err
		}
		if !strings.HasPrefix(found, tenant) {
			fmt.Println("wrong", found, "is a neighbour's value")
		}
		time.Sleep(5 * time.Millisecond)
	}
}
