package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// A producer for every send mode that the client supports.
type sender struct {
	id     string
	plain  rocketmq.Producer
	halves rocketmq.TransactionProducer
	// Transaction decisions by message body: one for the send, then one for each check.
	decisions map[string][]string
	lock      sync.Mutex
}

// Selects a queue by the message's sharding key, if it has one. Otherwise it uses the client's default round-robin
// selector, which tries another broker after a failure.
type selector struct {
	byKey, inTurn producer.QueueSelector
}

func (s selector) Select(
	message *primitive.Message, queues []*primitive.MessageQueue, failed string,
) *primitive.MessageQueue {
	if message.GetShardingKey() != "" {
		return s.byKey.Select(message, queues, failed)
	}
	return s.inTurn.Select(message, queues, failed)
}

func newProducer(command command) (client, error) {
	timeout := 3 * time.Second
	if command.TimeoutMs > 0 {
		timeout = time.Duration(command.TimeoutMs) * time.Millisecond
	}
	options := []producer.Option{
		producer.WithGroupName(command.Group),
		producer.WithInstanceName(command.ID),
		producer.WithNsResolver(resolver(command)),
		producer.WithCredentials(credentials(command)),
		producer.WithVIPChannel(command.Vip),
		producer.WithSendMsgTimeout(timeout),
		// The client retries on consecutive queues, and the queues of a dead broker are adjacent.
		producer.WithRetry(8),
		producer.WithQueueSelector(selector{producer.NewHashQueueSelector(), producer.NewRoundRobinQueueSelector()}),
	}
	if command.Trace {
		options = append(options, producer.WithTrace(&primitive.TraceConfig{Resolver: resolver(command)}))
	}
	sender := &sender{id: command.ID, decisions: map[string][]string{}}
	if command.Transact {
		halves, err := rocketmq.NewTransactionProducer(sender, options...)
		if err != nil {
			return nil, err
		}
		sender.halves = halves
		return sender, halves.Start()
	}
	plain, err := rocketmq.NewProducer(options...)
	if err != nil {
		return nil, err
	}
	sender.plain = plain
	return sender, plain.Start()
}

func (s *sender) carryOut(command command, answer map[string]any) error {
	messages := make([]*primitive.Message, 0, len(command.Bodies))
	for _, body := range command.Bodies {
		messages = append(messages, message(command, body))
	}
	ctx := context.Background()
	var result *primitive.SendResult
	var err error
	switch command.How {
	case "", "sync", "batch":
		result, err = s.plain.SendSync(ctx, messages...)
	case "async":
		result, err = s.async(ctx, messages[0])
	case "one_way":
		err = s.plain.SendOneWay(ctx, messages[0])
	case "select":
		result, err = s.plain.SendSync(ctx, messages[0].WithShardingKey(command.Key))
	case "transaction":
		s.lock.Lock()
		s.decisions[command.Bodies[0]] = command.Decisions
		s.lock.Unlock()
		var ended *primitive.TransactionSendResult
		ended, err = s.halves.SendMessageInTransaction(ctx, messages[0])
		if err == nil {
			result = ended.SendResult
		}
	case "request":
		var reply *primitive.Message
		reply, err = s.plain.Request(ctx, 10*time.Second, messages[0])
		if err == nil {
			answer["reply"] = string(reply.Body)
		}
	default:
		err = fmt.Errorf("unknown send mode %s", command.How)
	}
	if err != nil || result == nil {
		return err
	}
	answer["status"] = "SEND_OK"
	if result.Status != primitive.SendOK {
		answer["status"] = fmt.Sprint(result.Status)
	}
	answer["message_id"] = result.MsgID
	answer["broker"] = result.MessageQueue.BrokerName
	answer["queue_id"] = result.MessageQueue.QueueId
	answer["offset"] = result.QueueOffset
	return nil
}

func (s *sender) async(ctx context.Context, message *primitive.Message) (*primitive.SendResult, error) {
	type outcome struct {
		result *primitive.SendResult
		err    error
	}
	sent := make(chan outcome, 1)
	done := func(_ context.Context, result *primitive.SendResult, err error) { sent <- outcome{result, err} }
	if err := s.plain.SendAsync(ctx, done, message); err != nil {
		return nil, err
	}
	got := <-sent
	return got.result, got.err
}

func message(command command, body string) *primitive.Message {
	message := primitive.NewMessage(command.Topic, toBytes(body))
	if command.Tag != "" {
		message.WithTag(command.Tag)
	}
	if command.Keys != "" {
		message.WithKeys(strings.Fields(command.Keys))
	}
	for name, value := range command.Properties {
		message.WithProperty(name, value)
	}
	if command.DelayLevel > 0 {
		message.WithDelayTimeLevel(command.DelayLevel)
	}
	return message
}

func (s *sender) decide(body []byte) primitive.LocalTransactionState {
	s.lock.Lock()
	defer s.lock.Unlock()
	left := s.decisions[string(body)]
	if len(left) == 0 {
		return primitive.UnknowState
	}
	s.decisions[string(body)] = left[1:]
	switch left[0] {
	case "commit":
		return primitive.CommitMessageState
	case "rollback":
		return primitive.RollbackMessageState
	}
	return primitive.UnknowState
}

// ExecuteLocalTransaction is called once the message is stored.
func (s *sender) ExecuteLocalTransaction(message *primitive.Message) primitive.LocalTransactionState {
	return s.decide(message.Body)
}

// CheckLocalTransaction is called when a broker checks the transaction's state.
func (s *sender) CheckLocalTransaction(message *primitive.MessageExt) primitive.LocalTransactionState {
	write(map[string]any{"id": s.id, "body": string(message.Body)})
	return s.decide(message.Body)
}

func (s *sender) stop() error {
	if s.halves != nil {
		return s.halves.Shutdown()
	}
	return s.plain.Shutdown()
}
