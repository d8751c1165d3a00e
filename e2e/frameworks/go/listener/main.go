// Listener subscribes with go-redis, and writes down each message that it hears. In: CLUSTER_PORT, or PORT without the cluster protocol; HOST.
package main

import (
	"cmp"
	"context"
	"fmt"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	address := cmp.Or(os.Getenv("HOST"), "127.0.0.1") + ":" + cmp.Or(os.Getenv("CLUSTER_PORT"), os.Getenv("PORT"))
	client := redis.NewUniversalClient(&redis.UniversalOptions{Addrs: []string{address}, IsClusterMode: os.Getenv("CLUSTER_PORT") != ""})
	for message := range client.Subscribe(context.Background(), "news").Channel() {
		fmt.Println(message.Payload)
	}
}
