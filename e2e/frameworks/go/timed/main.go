// Timed is the application go-redis of ../../timed. In: HOST:PORT.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: os.Args[1:]})
	for number := 0; ; number++ {
		began := time.Now()
		if err := client.Set(context.Background(), fmt.Sprint("go-redis:", number%100), number, 0).Err(); err != nil {
			fmt.Println("!", err)
		} else {
			fmt.Println(time.Since(began).Seconds() * 1000)
		}
		time.Sleep(50 * time.Millisecond)
	}
}
