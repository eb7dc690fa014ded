// This program tests go-amqp without SASL: a backlog of messages without IDs, a redelivery, and a
// large message through a dynamic source.
package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"reflect"
	"strings"
	"time"

	"github.com/Azure/go-amqp"
)

const messageCount = 300

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func equal(expected, actual any) {
	if !reflect.DeepEqual(expected, actual) {
		panic(fmt.Sprintf("expected %#v, but got %#v", expected, actual))
	}
}

func numbered(number int) *amqp.Message {
	message := amqp.NewMessage(fmt.Append(nil, number))
	message.ApplicationProperties = map[string]any{"number": uint32(number)}
	return message
}

func testQueue(ctx context.Context, session *amqp.Session) {
	queue := fmt.Sprint("go-", time.Now().UnixNano())
	sender := must(session.NewSender(ctx, queue, nil))
	for number := range messageCount {
		check(sender.Send(ctx, numbered(number), nil))
	}
	receiver := must(session.NewReceiver(ctx, queue, &amqp.ReceiverOptions{Credit: 50}))
	for number := range messageCount {
		message := must(receiver.Receive(ctx, nil))
		equal(numbered(number).Data, message.Data)
		equal(uint32(number), message.ApplicationProperties["number"])
		check(receiver.AcceptMessage(ctx, message))
	}

	check(sender.Send(ctx, numbered(messageCount), nil))
	failed := must(receiver.Receive(ctx, nil))
	check(receiver.ModifyMessage(ctx, failed, &amqp.ModifyMessageOptions{DeliveryFailed: true}))
	redelivered := must(receiver.Receive(ctx, nil))
	equal(numbered(messageCount).Data, redelivered.Data)
	equal(uint32(1), redelivered.Header.DeliveryCount)
	check(receiver.AcceptMessage(ctx, redelivered))
	check(receiver.Close(ctx))
}

func testDynamicSource(ctx context.Context, session *amqp.Session) {
	receiver := must(session.NewReceiver(ctx, "", &amqp.ReceiverOptions{DynamicAddress: true}))
	sender := must(session.NewSender(ctx, receiver.Address(), nil))
	body := bytes.Repeat([]byte("reply"), 50_000)
	check(sender.Send(ctx, amqp.NewMessage(body), nil))
	equal(true, bytes.Equal(body, must(receiver.Receive(ctx, nil)).GetData()))
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	address, _, _ := strings.Cut(os.Getenv("AMQP_ADDRESSES"), ",")
	connection := must(amqp.Dial(ctx, "amqp://"+address, &amqp.ConnOptions{MaxFrameSize: 4096}))
	session := must(connection.NewSession(ctx, nil))
	testQueue(ctx, session)
	testDynamicSource(ctx, session)
	check(session.Close(ctx))
	check(connection.Close())
	fmt.Println("PASS go-amqp")
}
