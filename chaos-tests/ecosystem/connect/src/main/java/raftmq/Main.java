package raftmq;

import java.nio.charset.StandardCharsets;
import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.protocol.ResponseCode;
import org.apache.rocketmq.common.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/**
 * Makes the client calls that RocketMQ Connect makes on its first start, then those of a source, and
 * then those of a sink that is added later. It stands in for Connect, whose runtime is not published
 * on Maven Central. The argument is the name server address.
 */
public class Main {
    private static final int TIMEOUT_MS = 30_000;
    private static final int PERMISSION_READ_WRITE = 6;

    private final DefaultMQAdminExt admin = new DefaultMQAdminExt(TIMEOUT_MS);
    private final DefaultMQProducer producer = new DefaultMQProducer("connector-producer-group");

    public static void main(String[] arguments) throws Exception {
        System.setProperty("rocketmq.namesrv.addr", arguments[0]);
        var worker = new Main();
        worker.admin.start();
        worker.producer.setSendMsgTimeout(TIMEOUT_MS);
        worker.producer.start();
        worker.joinCluster();
        worker.openConfigurationLog();
        worker.runSource();
        worker.runSink();
    }

    /** Connect finds its workers as the members of a consumer group (ClusterManagementServiceImpl). */
    @SuppressWarnings("deprecation")
    private void joinCluster() throws Exception {
        var group = "DefaultConnectCluster";
        var topic = "connector-cluster-topic";
        createGroup(group);
        createTopic(new TopicConfig(topic, 1, 1, PERMISSION_READ_WRITE));
        var member = new DefaultMQPullConsumer(group);
        member.start();
        var client = member.getDefaultMQPullConsumerImpl().getRebalanceImpl().getmQClientFactory();
        while (!List.of(client.getClientId()).equals(client.findConsumerIdList(topic, group))) {
            client.sendHeartbeatToAllBrokerWithLock();
            Thread.sleep(100);
        }
        System.out.println("cluster: joined");
    }

    /** A worker reads its internal topics from the offsets in the consume stats (BrokerBasedLog). */
    private void openConfigurationLog() throws Exception {
        var group = "ConfigManage-worker";
        var topic = "connector-config-topic";
        createGroup(group);
        createTopic(new TopicConfig(topic, 1, 1, PERMISSION_READ_WRITE));
        var reader = new DefaultLitePullConsumer(group);
        reader.setAutoCommit(false);
        reader.start();
        var queues = admin.examineTopicStats(topic).getOffsetTable().keySet();
        reader.assign(queues);
        var progress = admin.examineConsumeStats(group, topic).getOffsetTable();
        for (var queue : queues) {
            reader.seek(queue, progress.get(queue).getConsumerOffset());
        }
        producer.send(new Message(topic, "a connector".getBytes(StandardCharsets.UTF_8)));
        print("configuration", reader, 1);
        reader.commitSync();
    }

    /** A source creates its topic before the first record (WorkerSourceTask). */
    private void runSource() throws Exception {
        createTopic(new TopicConfig("records"));
        for (var number = 0; number < 20; number++) {
            producer.send(new Message("records", Integer.toString(number).getBytes(StandardCharsets.UTF_8)));
        }
    }

    /** A sink is a new consumer group with the default start position (WorkerSinkTask). */
    private void runSink() throws Exception {
        createGroup("connect-sink");
        var sink = new DefaultLitePullConsumer("connect-sink");
        sink.setAutoCommit(false);
        sink.subscribe("records", "*");
        sink.start();
        print("sink", sink, 20);
    }

    private static void print(String name, DefaultLitePullConsumer consumer, int count) {
        while (count > 0) {
            for (var message : consumer.poll()) {
                System.out.println(name + ": " + new String(message.getBody(), StandardCharsets.UTF_8));
                count--;
            }
        }
    }

    private List<String> brokers() throws Exception {
        var brokers = admin.examineBrokerClusterInfo().getBrokerAddrTable().values();
        return brokers.stream().map(broker -> broker.selectBrokerAddr()).toList();
    }

    private void createGroup(String name) throws Exception {
        var group = new SubscriptionGroupConfig();
        group.setGroupName(name);
        for (var broker : brokers()) {
            if (!admin.getAllSubscriptionGroup(broker, TIMEOUT_MS).getSubscriptionGroupTable().containsKey(name)) {
                admin.createAndUpdateSubscriptionGroupConfig(broker, group);
            }
        }
    }

    /** Connect creates a topic only if the name server has no route for it (ConnectUtil). */
    private void createTopic(TopicConfig topic) throws Exception {
        try {
            admin.examineTopicRouteInfo(topic.getTopicName());
            return;
        } catch (MQClientException error) {
            if (error.getResponseCode() != ResponseCode.TOPIC_NOT_EXIST) {
                throw error;
            }
        }
        for (var broker : brokers()) {
            admin.createAndUpdateTopicConfig(broker, topic);
        }
        System.out.println("created: " + topic.getTopicName());
    }
}
