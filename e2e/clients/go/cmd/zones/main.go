// Zones reads 100 keys with valkey-go, which prefers the members in one zone.
//
//	zones HOST:PORT ZONE hello|info
//
// The last argument is the command from which the client learns the zone of a member.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/valkey-io/valkey-go"
)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: zones HOST:PORT ZONE hello|info")
	}
	client, err := valkey.NewClient(valkey.ClientOption{
		InitAddress:         []string{os.Args[1]},
		EnableReplicaAZInfo: true,
		AZFromInfo:          os.Args[3] == "info",
		SendToReplicas:      func(command valkey.Completed) bool { return command.IsReadOnly() },
		ReadNodeSelector:    valkey.AZAffinityReplicasAndPrimaryNodeSelector(os.Args[2]),
	})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	for number := range 100 {
		err := client.Do(context.Background(), client.B().Get().Key(fmt.Sprint("absent:", number)).Build()).Error()
		if !valkey.IsValkeyNil(err) {
			log.Fatal("expected a miss, got: ", err)
		}
	}
}
