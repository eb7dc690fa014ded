// Producer sends three messages to the topic "demo".
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

func main() {
	config := &rmq.Config{
		Endpoint:    cmp.Or(os.Getenv("RAFTMQ_ENDPOINT"), "127.0.0.1:8081"),
		Credentials: &credentials.SessionCredentials{},
	}
	// Without WithTopics, Start never returns.
	producer, err := rmq.NewProducer(config, rmq.WithTopics("demo"))
	if err != nil {
		log.Fatal(err)
	}
	if err := producer.Start(); err != nil {
		log.Fatal(err)
	}
	defer producer.GracefulStop()

	for number := 1; number <= 3; number++ {
		body := fmt.Sprintf("Hello %d from Go", number)
		receipts, err := producer.Send(context.Background(), &rmq.Message{Topic: "demo", Body: []byte(body)})
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("sent %s: %s\n", receipts[0].MessageID, body)
	}
}
