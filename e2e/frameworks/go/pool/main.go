// Counts through a go-redis pool without pauses or retries, so a closed connection would show as an error. Writes down
// every hundredth count, and errors after a `!`. In: PORT, and no cluster protocol.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + os.Getenv("PORT"), MaxRetries: -1, ReadTimeout: -1})
	for _, key := range []string{"go-redis:a", "go-redis:b", "go-redis:c"} {
		go count(client, key)
	}
	select {}
}

func count(client *redis.Client, key string) {
	for last := int64(0); ; {
		next, err := client.Incr(context.Background(), key).Result()
		if err != nil {
			fmt.Println("!", err)
			continue
		}
		if next != last+1 {
			fmt.Println("!", next, "after", last)
		} else if next%100 == 0 {
			fmt.Println(next)
		}
		last = next
	}
}
