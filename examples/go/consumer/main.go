// Consumer prints the messages of the topic "demo" until it is stopped.
package main

import (
	"cmp"
	"fmt"
	"log"
	"os"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

func main() {
	config := &rmq.Config{
		Endpoint:      cmp.Or(os.Getenv("RAFTMQ_ENDPOINT"), "127.0.0.1:8081"),
		ConsumerGroup: "readers",
		Credentials:   &credentials.SessionCredentials{},
	}
	consumer, err := rmq.NewPushConsumer(config,
		rmq.WithPushSubscriptionExpressions(map[string]*rmq.FilterExpression{"demo": rmq.SUB_ALL}),
		rmq.WithPushMessageListener(&rmq.FuncMessageListener{Consume: consume}),
	)
	if err != nil {
		log.Fatal(err)
	}
	if err := consumer.Start(); err != nil {
		log.Fatal(err)
	}
	select {}
}

func consume(message *rmq.MessageView) rmq.ConsumerResult {
	fmt.Printf("received %s: %s\n", message.GetMessageId(), message.GetBody())
	// SUCCESS acknowledges the message. After FAILURE, the broker delivers it again.
	return rmq.SUCCESS
}
