module raftmq/amqp

go 1.27

require github.com/Azure/go-amqp v1.7.0
