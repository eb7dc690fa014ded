// The Chinese texts for the errors of the HTTP API. See zh-server.js for the notation.

// biome-ignore format: each text is on one line with its translation.
export default {
  // broker/admin/src/handlers/backups.rs
  'this node is the leader; back up from a follower instead': '本节点是 Leader；请改从 Follower 备份',
  'broker group {0} has feature level {1}, but this command supports at most level {2}; create the backup with the version that the brokers run': 'Broker 组 {0} 的功能级别为 {1}，而此命令最高支持级别 {2}；请用 Broker 所运行的版本创建备份',

  // broker/admin/src/handlers/balance.rs
  'broker group {0} does not store it; see `raftmq topic describe`': 'Broker 组 {0} 未存储该主题；参见 `raftmq topic describe`',
  'it is already there': '它已在该组中',
  'that broker group is draining or down; see `raftmq cluster status`': '该 Broker 组正在排空或不可用；参见 `raftmq cluster status`',
  'topic {0} cannot move to {1}, because {2}': '主题 {0} 无法迁移到 {1}：{+2}',
  'broker group {0} cannot take the data: {1}': 'Broker 组 {0} 无法接收这些数据：{+1}',

  // broker/admin/src/handlers/catalog.rs
  'expire_unconsumed needs feature level {0}, but broker group {1} has level {2}; finish the upgrade first': 'expire_unconsumed 需要功能级别 {0}，而 Broker 组 {1} 的级别为 {2}；请先完成升级',
  'without require_auth, {0}; first restart all nodes with allow_anonymous = true': '关闭 require_auth 后，{+0}；请先以 allow_anonymous = true 重启所有节点',
  '{0} is not a cluster-wide setting; list the settings with `raftmq config show`': '{0} 不是集群级配置项；可用 `raftmq config show` 列出配置项',
  'require_auth needs a super user; first run: raftmq user create NAME --super': 'require_auth 需要超级用户；请先执行：raftmq user create NAME --super',
  'require_auth could be bypassed, because {0}; set tls_ca first': 'require_auth 可能被绕过，因为{+0}；请先设置 tls_ca',
  '{0} is {1}, but must be between {2} and {3}': '{0} 为 {1}，但必须介于 {2} 和 {3} 之间',
  'the request to promote {0} has reached broker group {1}; select that broker group with `broker_group`': '提升 {0} 的请求发到了 Broker 组 {1}；请用 `broker_group` 选择要提升的 Broker 组',

  // broker/admin/src/handlers/clients.rs
  '`after` requires the order ID': '`after` 要求按 ID 排序',
  ' of user {0}': '（用户 {0}）',
  'client {0}{1} is not connected; `raftmq client list` shows the connected clients': '客户端 {0}{+1} 未连接；`raftmq client list` 可列出已连接的客户端',

  // broker/admin/src/handlers/cluster.rs
  'broker group {0} is not a member of a cluster': 'Broker 组 {0} 不是任何集群的成员',
  'the node is starting or stopping': '节点正在启动或停止',
  'settings are read-only': '配置为只读',

  // broker/admin/src/handlers/dead_letters.rs
  'consumer group {0} no longer exists, and no other group receives its redriven messages; create it again first': '消费者组 {0} 已不存在，其他组也不会收到为它重新投递的消息；请先重新创建该组',

  // broker/admin/src/handlers/deleted_topics.rs
  'broker group {0} has a topic {1} that was deleted later; restore that topic first': 'Broker 组 {0} 中有一个更晚删除的主题 {1}；请先恢复那个主题',
  'topic {0} can be restored only under its own name, also if that is in use again': '主题 {0} 只能以原名称恢复，即使该名称已被再次使用',
  'no topic {0} was deleted within the last {1} hours; check the name, or restore a backup': '最近 {1} 小时内没有删除过主题 {0}；请检查名称，或从备份恢复',
  'topic {0} is managed by the broker; choose another name': '主题 {0} 由 Broker 管理；请换一个名称',
  'topic {0} already exists; restore the deleted topic under another name with `{1}`': '主题 {0} 已存在；请用 `{1}` 以其他名称恢复已删除的主题',

  // broker/admin/src/handlers/drain.rs
  'forget cannot be combined with cancel': 'forget 不能与 cancel 同时使用',
  'the drain would lose messages, so cancel it if it has begun: {0}': '排空会丢失消息，如已开始请取消：{+0}',
  'the drain of this broker group was cancelled with `--cancel`': '此 Broker 组的排空已通过 `--cancel` 取消',
  'no other broker group is running that could take the data; add or start one, or cancel the drain of another broker group with `--cancel`': '没有其他运行中的 Broker 组可以接收数据；请添加或启动一个，或用 `--cancel` 取消另一个 Broker 组的排空',
  'broker group {0} is running; drain it with `raftmq cluster drain-broker-group {1}`': 'Broker 组 {0} 正在运行；请用 `raftmq cluster drain-broker-group {1}` 将其排空',

  // broker/admin/src/handlers/find.rs
  'specify a message ID, a key or a scan': '请指定消息 ID、Key 或扫描条件',

  // broker/admin/src/handlers/groups.rs
  '{0} is temporary; bind the consumer group to another topic': '{0} 是临时的；请将消费者组绑定到其他主题',
  'the binding of a queue has only a topic; omit the other fields': '队列的绑定只包含主题；请省略其他字段',
  '{0} is a {1}; bind the consumer group to a {2}': '{0} 是 {+1}；请将消费者组绑定到 {+2}',
  'the consumer group with this binding must be named {0}': '使用此绑定的消费者组必须命名为 {0}',
  'the name of the subscription is empty or contains |; choose another name': '订阅名称为空或包含 |；请换一个名称',
  'client id': '客户端 ID',
  'the {0} of the subscription has {1} bytes, and the limit is {2}; shorten it': '订阅的{+0}有 {1} 字节，上限为 {2}；请缩短',
  'invalid selector: {0}': '选择器无效：{+0}',
  'the consumer group of a queue or subscription cannot broadcast; omit the mode': '队列或订阅的消费者组不能广播消费；请省略消费模式',
  'the number of attempts must be at least 1': '投递次数至少为 1',
  'the setting {0} of consumer group {1} cannot be changed; omit it, or create another group': '消费者组 {1} 的设置 {0} 不能修改；请省略它，或另建一个组',
  'lite_wildcard and lite_exclusive exclude each other, because the members of a wildcard group share all lite topics; use a group that is not exclusive': 'lite_wildcard 与 lite_exclusive 互斥，因为通配组的成员共享所有轻量主题；请使用非独占的组',
  'lite_wildcard needs feature level 3, and the broker group is at level {0}; finish the upgrade first': 'lite_wildcard 需要功能级别 3，而该 Broker 组的级别为 {0}；请先完成升级',
  'processing time of {0} ms is out of range: expected 30 s to 7 days': '处理时间 {0} 毫秒超出范围：应为 30 秒到 7 天',
  'fifo and concurrent exclude each other; set only one': 'fifo 与 concurrent 互斥；只能设置其一',
  'the fallback filter has {0} bytes, and the limit is {1}; use a shorter expression': '兜底过滤条件有 {0} 字节，上限为 {1}；请使用更短的表达式',
  'the fallback filter {0} matches every message, including those of other members; use the filter of the stable members, such as a tag': '兜底过滤条件 {0} 会匹配所有消息，包括其他成员的消息；请使用稳定成员的过滤条件，例如某个 Tag',
  'invalid start position: expected first, last or a positive Unix timestamp': '起始位置无效：应为 first、last 或正的 Unix 时间戳',
  'backoff of {0} ms exceeds the maximum {1} ms': '重试间隔 {0} 毫秒超过上限 {1} 毫秒',
  'invalid exponential backoff (initial {0} ms, maximum {1} ms, multiplier {2}): expected 1 ms <= initial <= maximum and a finite multiplier >= 1': '指数退避无效（初始 {0} 毫秒，最大 {1} 毫秒，倍数 {2}）：应满足 1 毫秒 <= 初始值 <= 最大值，且倍数为 >= 1 的有限数',
  '{0} backoff delays exceed the maximum {1}': '重试间隔有 {0} 个，超过上限 {1}',
  'a backoff must be either a list of delays or exponential': '重试间隔只能是间隔列表或指数退避中的一种',
  'consumer group {0} belongs to a JMS queue; empty the queue with `{1}`, or first delete it with `{2}`': '消费者组 {0} 属于一个 JMS 队列；请用 `{1}` 清空该队列，或先用 `{2}` 删除它',
  'selector': '选择器',

  // broker/admin/src/handlers/history.rs
  'too many concurrent message history queries on this node; retry later': '本节点上并发的消息轨迹查询过多；请稍后重试',
  'offset {0} in queue {1} of {2}': '{2} 的队列 {1} 中位点 {0}',
  'the message at {0} has expired; retention deleted it with its history': '{+0} 处的消息已过期；它和它的轨迹已按保留策略删除',
  'no message at {0}': '{+0} 处没有消息',
  'message not found in log entry {0}': '日志条目 {0} 中未找到该消息',

  // broker/admin/src/handlers/lite.rs
  'topic {0} is not of type LITE': '主题 {0} 不是 LITE 类型',
  'topic {0} is of type LITE; specify a lite topic with --lite-topic NAME': '主题 {0} 是 LITE 类型；请用 --lite-topic NAME 指定轻量主题',
  'topic {0} has no lite topic {1}; list its lite topics with: {2}': '主题 {0} 没有轻量主题 {1}；列出其轻量主题：{2}',
  'topic {0} has no queue {1}; its queues are 0 to {2}': '主题 {0} 没有队列 {1}；其队列为 0 到 {2}',

  // broker/admin/src/handlers/losses.rs
  'log entries from {0} up to but excluding {1} are not listed as unavailable, so a copy may exist; run `raftmq cluster losses` again': '从 {0} 到 {1}（不含）的日志条目未被列为不可用，可能仍有副本；请重新执行 `raftmq cluster losses`',

  // broker/admin/src/handlers/mod.rs
  ' in broker group {0}': '（位于 Broker 组 {0}）',
  '{0} {1} already exists{2}': '{+0} {1} 已存在{+2}',
  '{0} need feature level 3 in all broker groups; start and upgrade all nodes, and remove their `feature_level`': '{+0}要求所有 Broker 组达到功能级别 3；请启动并升级所有节点，并删除它们的 `feature_level`',
  '{0} {1} is temporary and cannot be changed; the broker deletes it when its clients disconnect': '{+0} {1} 是临时的，不能修改；其客户端断开后 Broker 会将其删除',
  'leadership was lost during the request; check whether it took effect': '请求期间失去了 Leader 身份；请检查请求是否已生效',
  'this node is shutting down': '本节点正在关闭',
  'response exceeds {0} bytes after decompression; request fewer messages': '响应解压后超过 {0} 字节；请减少请求的消息数',
  'more than {0} messages in this range are lost; start later': '此范围内丢失的消息超过 {0} 条；请从更靠后的位置开始',
  '{0} {1} exceeds the maximum {2}': '{+0} {1} 超过上限 {2}',
  'the start time is after the end time; exchange them': '开始时间晚于结束时间；请将两者对调',

  // broker/admin/src/handlers/moves.rs
  'a topic with a deduplication property, a FIFO, lite or compacted topic or a JMS destination is stored in one broker group; name only one of {0}': '带去重属性的主题、顺序主题、轻量主题、压缩主题和 JMS 目的地只能存储在一个 Broker 组中；请只指定 {0} 中的一个',
  'topic {0} is moving; wait for the move, or run `{1}`': '主题 {0} 正在迁移；请等待迁移结束，或执行 `{1}`',
  'name at least one target broker group': '请至少指定一个目标 Broker 组',
  'a move from one broker group needs exactly one target': '从单个 Broker 组迁出时必须恰好指定一个目标',
  'a rebalance needs the load of every broker group, but {0} did not report it ({1}); start that broker group, or forget it': '再平衡需要每个 Broker 组的负载，但 {0} 没有上报（{+1}）；请启动该 Broker 组，或将其遗忘（forget）',

  // broker/admin/src/handlers/offsets.rs
  'no reset target; specify an offset, a time, the beginning or end of the queue, or another consumer group': '未指定重置目标；请指定位点、时间、队列的开头或末尾，或另一个消费者组',
  'consumer group {0} has no offsets to copy in topic {1}': '消费者组 {0} 在主题 {1} 中没有可复制的位点',
  'invalid position kind {0}': '位置类型 {0} 无效',
  'offset {0} is out of range: queue {1} has offsets {2} to {3}; select one queue with --queue, or specify a time': '位点 {0} 超出范围：队列 {1} 的位点为 {2} 到 {3}；请用 --queue 选择一个队列，或指定时间',

  // broker/admin/src/handlers/purge.rs
  'topic {0} is managed by the broker; to delete dead letters, use `raftmq dlq purge`': '主题 {0} 由 Broker 管理；如要删除死信，请使用 `raftmq dlq purge`',
  'topic {0} is compacted and cannot be purged; send an empty body to delete a key': '主题 {0} 是压缩主题，不能清除；发送空消息体可删除某个 Key',
  'a topic move prevents the purge of topic {0}; repeat it when the move has ended': '主题迁移期间不能清除主题 {0}；请在迁移结束后重试',

  // broker/admin/src/handlers/replay.rs
  '(deleted group {0})': '（已删除的组 {0}）',
  '(deleted topic {0})': '（已删除的主题 {0}）',

  // broker/admin/src/handlers/scan.rs
  'invalid cursor; use the cursor of an earlier response': '游标无效；请使用之前响应中的游标',
  'the cursor is beyond the end of the log, which may have been restored from a backup; start again without a cursor': '游标超出了日志末尾，日志可能是从备份恢复的；请不带游标重新开始',
  'the cursor belongs to another topic, or to a deleted topic of this name; start again without a cursor': '游标属于其他主题，或属于已删除的同名主题；请不带游标重新开始',

  // broker/admin/src/handlers/sites.rs
  'no promotion has replaced the broker group of this node': '本节点的 Broker 组未因站点提升而被接管',
  'failed to decode log entry {0}: {1}': '解码日志条目 {0} 失败：{+1}',

  // broker/admin/src/handlers/subscriptions.rs
  'the broker manages the subscription of consumer group {0}; to end a durable JMS subscription, delete that group with `raftmq group delete`': '消费者组 {0} 的订阅由 Broker 管理；如要结束 JMS 持久订阅，请用 `raftmq group delete` 删除该组',
  'consumer group {0} broadcasts, so each member subscribes when it starts; to keep messages for an absent consumer, use a clustering group': '消费者组 {0} 为广播消费，各成员在启动时自行订阅；如要为离线的消费者保留消息，请使用集群消费的组',
  'topic {0} is of type LITE; its consumers subscribe to single lite topics, or receive all of them in a group with --lite-wildcard': '主题 {0} 是 LITE 类型；其消费者订阅单个轻量主题，或在带 --lite-wildcard 的组中接收全部轻量主题',
  'consumer group {0} has no subscription to topic {1}; list the subscriptions with `raftmq subscription list`': '消费者组 {0} 没有对主题 {1} 的订阅；可用 `raftmq subscription list` 列出订阅',
  'consumer group {0} broadcasts, and has no dormant client of topic {1}; the subscription of a running client ends when that client shuts down': '消费者组 {0} 为广播消费，且在主题 {1} 上没有休眠的客户端；运行中客户端的订阅会在其关闭时结束',
  'consumer group {0} is temporary and has no dead-letter queue': '消费者组 {0} 是临时的，没有死信队列',
  'topic {0} has no queue {1}': '主题 {0} 没有队列 {1}',
  'the message at offset {0} of queue {1} is neither in flight nor waiting for a retry in consumer group {2}; `raftmq group describe` shows the oldest unconsumed offset of each queue, and a consumer that pulls needs `raftmq group reset-offset`': '在消费者组 {2} 中，队列 {1} 位点 {0} 处的消息既不在处理中，也不在等待重试；`raftmq group describe` 会显示每个队列最早的未消费位点，拉取消费者则需使用 `raftmq group reset-offset`',
  'the message was redelivered during each of {0} tries; pause consumer group {1}, and repeat the request': '{0} 次尝试期间该消息每次都被重新投递；请暂停消费者组 {1} 后重试',

  // broker/admin/src/handlers/teams.rs
  'team {0} does not exist; list the teams with `raftmq team list`': '团队 {0} 不存在；可用 `raftmq team list` 列出团队',
  'teams': '团队',

  // broker/admin/src/handlers/topics.rs
  'the destination kind is unknown': '目的地类型未知',
  'a compacted topic accepts only NORMAL messages; remove the other types': '压缩主题只接受 NORMAL 消息；请去掉其他类型',
  '{0} {1} has one queue for each priority, and accepts the messages of a mixed topic; omit the queue count and the message types': '{+0} {1} 的每个优先级各有一个队列，并接受混合主题的各类消息；请省略队列数和消息类型',
  'topic {0} already exists': '主题 {0} 已存在',
  'topic {0} cannot have a retention time, because consumer group {1} does not exist; create the group again, or remove the dead letters with `raftmq dlq redrive`, `raftmq dlq purge` or `raftmq topic delete`': '主题 {0} 不能设置保留时间，因为消费者组 {1} 不存在；请重新创建该组，或用 `raftmq dlq redrive`、`raftmq dlq purge` 或 `raftmq topic delete` 移除死信',
  'the settings message_types, compacted and destination_kind of topic {0} cannot be changed; omit them, or create another topic': '主题 {0} 的 message_types、compacted 和 destination_kind 不能修改；请省略它们，或另建一个主题',
  'topic {0} holds retries or dead letters, and cannot have a size limit; set a shorter retention instead': '主题 {0} 存放重试消息或死信，不能设置大小上限；请改为缩短保留时间',
  'topic {0} is managed by the broker and cannot have a deduplication property; set it on the topic to which producers send': '主题 {0} 由 Broker 管理，不能设置去重属性；请在生产者发送的主题上设置',
  'the name of the deduplication property is {0} bytes long; the limit is {1}': '去重属性的名称有 {0} 字节，上限为 {1}',
  'the deduplication property {0} must not contain spaces or control characters': '去重属性 {0} 不能包含空格或控制字符',
  'a topic cannot deduplicate by the system property {0}; name a user property or {1}': '主题不能按系统属性 {0} 去重；请指定用户属性或 {1}',
  'topic {0} is spread over {1} broker groups, but deduplication by a property needs one; first move the topic to one broker group with `raftmq topic move`': '主题 {0} 分布在 {1} 个 Broker 组中，而按属性去重要求只有一个；请先用 `raftmq topic move` 将主题迁移到一个 Broker 组',
  'a JMS destination keeps each message until it is consumed or expires; omit the retention, and set a size limit or a time to live instead': 'JMS 目的地会保留每条消息，直到它被消费或过期；请省略保留时间，改为设置大小上限或存活时间',
  'set either retention_ms or until_consumed, not both': 'retention_ms 和 until_consumed 只能设置其一',
  'a LITE topic cannot have its own retention; set an expiration for idle lite topics': 'LITE 主题不能单独设置保留时间；请为空闲的轻量主题设置过期时间',
  'a compacted topic cannot have a retention; it keeps messages until replaced': '压缩主题不能设置保留时间；消息会保留到被替换为止',
  'invalid topic permission {0}': '主题权限 {0} 无效',
  'topic {0} is managed by the broker and is always readable and writable; to stop consumption, pause the consumer group': '主题 {0} 由 Broker 管理，始终可读写；如要停止消费，请暂停消费者组',
  'only a topic of type LITE has lite topics': '只有 LITE 类型的主题才有轻量主题',
  'topic {0} {1}': '主题 {0} {+1}',
  'has {0} queues; the queue count cannot be reduced': '有 {0} 个队列；队列数不能减少',
  'is a retry or dead-letter topic, which always has one queue': '是重试或死信主题，始终只有一个队列',
  'is a JMS destination, which has one queue for each priority': '是 JMS 目的地，每个优先级各有一个队列',
  'is of type LITE, which has one queue per lite topic': '是 LITE 类型，每个轻量主题各有一个队列',
  'invalid message type {0}': '消息类型 {0} 无效',
  'PRIORITY and LITE cannot be combined with other message types; only NORMAL, FIFO, DELAY and TRANSACTION can be mixed': 'PRIORITY 和 LITE 不能与其他消息类型组合；只有 NORMAL、FIFO、DELAY 和 TRANSACTION 可以混合',

  // broker/admin/src/handlers/transactions.rs
  'resolution must be COMMIT or ROLLBACK': 'resolution 必须为 COMMIT 或 ROLLBACK',
  'topic {0} has no pending transaction {1}; list the pending ones with: raftmq transaction list': '主题 {0} 没有未决事务 {1}；列出未决事务：raftmq transaction list',

  // broker/admin/src/handlers/transfer.rs
  'the request has {0} messages with {1} bytes beside their bodies; it needs at least one message, and at most {2} such bytes': '请求包含 {0} 条消息，消息体之外共 {1} 字节；至少需要一条消息，且消息体之外最多 {2} 字节',
  'bytes in lite_topic': '字节的 lite_topic',
  'bytes in born_host': '字节的 born_host',
  'bytes beside its body': '字节的消息体之外的内容',
  'the message has {0} {1}; at most {2} are allowed': '消息有 {0} {+1}；最多允许 {2}',

  // broker/admin/src/handlers/users.rs
  'the first user must be a super user, so that it can create other users; add --super (mqadmin: -t Super)': '第一个用户必须是超级用户，才能创建其他用户；请加上 --super（mqadmin：-t Super）',
  'only a super user may choose the people of a user': '只有超级用户可以指定用户对应的人员',
  'its name does not start with {0}': '其名称不以 {0} 开头',
  'it administers a team': '它是团队管理员',
  'all permissions': '全部权限',
  'it would have {0}, which {1} lacks from some or all addresses': '它将拥有 {+0}，而 {1} 在部分或全部地址上没有该权限',
  'user {0} may not manage user {1}, because {2}; ask a super user': '用户 {0} 不能管理用户 {1}，因为{+2}；请联系超级用户',
  'team {0} would have {1} users of {2} bytes, and its limit is {3} users of {4} bytes; delete users or policies': '团队 {0} 将有 {1} 个用户，共 {2} 字节，而上限为 {3} 个用户、{4} 字节；请删除用户或策略',
  'user {0} already has the maximum of two keys; first run: {1}': '用户 {0} 已有两个密钥，达到上限；请先执行：{1}',
  'default policies': '默认策略',
  'user {0} has no policy for {1}': '用户 {0} 没有针对 {1} 的策略',
  'a user can have at most {0} policies; match names by prefix': '一个用户最多有 {0} 条策略；请按前缀匹配名称',
  '{0} is the last super user; create another first, or change only the secret key': '{0} 是最后一个超级用户；请先创建另一个，或只修改 Secret key',
  'the secret key has {0} bytes; it must have {1} to {2}': 'Secret key 有 {0} 字节；必须为 {1} 到 {2} 字节',

  // broker/admin/src/service/fan_out.rs
  'did you mean {0}?': '你是指 {0} 吗？',
  'list all broker groups with `raftmq cluster status`': '可用 `raftmq cluster status` 列出所有 Broker 组',
  'the cluster has no broker group {0}; {1}': '集群中没有 Broker 组 {0}；{+1}',
  'its leader did not respond in time': '其 Leader 未及时响应',
  'broker group {0} is unknown; did you mean {1}?': 'Broker 组 {0} 未知；你是指 {1} 吗？',
  'broker group {0}: {1}': 'Broker 组 {0}：{+1}',
  'the requested resource may be in a broker group that is missing: {0}': '请求的资源可能位于缺失的 Broker 组中：{+0}',

  // broker/admin/src/service/identity.rs
  'the forwarded request lacks the address of its client': '转发的请求缺少客户端地址',
  'the broker group that received the request disagrees with this one about the members of the cluster; see `raftmq cluster status`': '收到请求的 Broker 组与本组对集群成员的认识不一致；参见 `raftmq cluster status`',
  'the requesting user has just been changed; retry': '发起请求的用户刚被修改；请重试',
  'the cluster has just enabled authentication; retry with credentials': '集群刚刚开启了认证；请带上凭据重试',

  // broker/admin/src/service/merge.rs
  'the offsets of dead letters are specific to a broker group': '死信的位点只在各自的 Broker 组内有效',
  'an offset is specific to a broker group': '位点只在各自的 Broker 组内有效',
  'a drain applies to one broker group': '排空只针对一个 Broker 组',
  '{0}; select one with --broker-group, or with `broker_group` in the HTTP API': '{+0}；请用 --broker-group 或 HTTP API 的 `broker_group` 选择一个',
  'the change was applied, except in broker group {0}: {1}': '更改已应用，但 Broker 组 {0} 除外：{+1}',
  'several broker groups have a message at this offset': '多个 Broker 组在此位点都有消息',

  // broker/admin/src/service/mod.rs
  'with tls_ca or require_auth, this request needs an operator certificate; use `raftmq catalog`': '启用 tls_ca 或 require_auth 后，此请求需要运维证书；请使用 `raftmq catalog`',
  'this node is in broker group {0}; connect to a node of {1} (--admin)': '本节点属于 Broker 组 {0}；请连接 {1} 的节点（--admin）',
  'this node is rebuilding its state; use another node': '本节点正在重建状态；请使用其他节点',
  'the broker group has no leader; a quorum of its nodes must be running': '该 Broker 组没有 Leader；必须有多数节点在运行',
  'the leader has just changed; retry': 'Leader 刚刚变更；请重试',
  "the leader's address {0} is invalid": 'Leader 的地址 {0} 无效',
  'node {0} is not a member of the broker group': '节点 {0} 不是该 Broker 组的成员',
  'the target node is unreachable: {0}': '目标节点不可达：{+0}',
  'the target node stopped responding; check whether the change was applied before retrying': '目标节点停止了响应；重试前请检查更改是否已应用',
  'the target node stopped responding; retry': '目标节点停止了响应；请重试',

  // broker/admin/src/service/recovery_key.rs
  'failed to delete {0}: {1}': '删除 {0} 失败：{+1}',

  // broker/admin/src/service/suggestion.rs
  '{0} {1} does not exist; did you mean {2}?': '{+0} {1} 不存在；你是指 {2} 吗？',

  // broker/admin/src/statistics/listing.rs
  'this list has no order {0}; see /v1/openapi.json': '此列表不支持按 {0} 排序；参见 /v1/openapi.json',
  '`after` requires the order NAME without `reverse`; use `from` instead': '`after` 要求按 NAME 排序且不带 `reverse`；请改用 `from`',

  // broker/admin/src/statistics/mod.rs
  'range_ms {0} must be between {1} (1 minute) and {2} (24 hours)': 'range_ms {0} 必须介于 {1}（1 分钟）和 {2}（24 小时）之间',

  // broker/admin/src/statistics/part.rs
  'the broker groups disagree about the requesting user; retry, or see `raftmq cluster status`': '各 Broker 组中发起请求的用户不一致；请重试，或参见 `raftmq cluster status`',
  '`after` must be the `next` of the previous page': '`after` 必须是上一页的 `next`',

  // broker/catalog/src/admission.rs
  'the member {0} is running; stop it, or give the other broker group another name': '成员 {0} 正在运行；请停止它，或为另一个 Broker 组换一个名称',
  'broker group {0} did not list its data: {1}': 'Broker 组 {0} 未列出其数据：{+1}',
  "no broker group {0} is waiting to be admitted; unless it is already a member, start it with this cluster's `cluster` and `name_servers` settings; after a restore of the whole cluster, wait 30 s for the name servers to accept the new owner": '没有名为 {0} 的 Broker 组在等待接纳；如果它还不是成员，请使用本集群的 `cluster` 和 `name_servers` 配置启动它；恢复整个集群后，请等待 30 秒，让 NameServer 接受新的所有者',
  'several broker groups are called {0}; stop all but one': '有多个 Broker 组名为 {0}；请只保留一个，停止其余的',

  // broker/catalog/src/bootstrap_user.rs
  'a user of that name is disabled or not a super user': '同名用户已被禁用，或不是超级用户',
  'another broker group has created the user': '另一个 Broker 组已创建该用户',

  // broker/catalog/src/changes.rs
  'the owner has stored the change, but this broker group has not applied it yet ({0})': '所有者已保存更改，但本 Broker 组尚未应用（{+0}）',
  'the catalog owner, broker group {0}, did not respond ({1})': '元数据目录所有者 Broker 组 {0} 没有响应（{+1}）',
  'failed to create {0} {1}: {2}': '创建{+0} {1} 失败：{+2}',

  // broker/catalog/src/error.rs
  'the catalog cannot be changed, because its owner, broker group {0}, is unavailable ({1}); start that broker group, or if it is lost, run `raftmq catalog promote BROKER_GROUP`': '无法修改元数据目录，因为其所有者 Broker 组 {0} 不可用（{+1}）；请启动该 Broker 组，如果它已丢失，请执行 `raftmq catalog promote BROKER_GROUP`',
  'the cluster has no broker group {0}; list them with `raftmq cluster status`': '集群中没有 Broker 组 {0}；可用 `raftmq cluster status` 列出所有 Broker 组',
  'the catalog was changed concurrently; review the current state and retry': '元数据目录被并发修改；请查看当前状态后重试',
  '{0}; check whether the change took effect': '{+0}；请检查更改是否已生效',
  'leadership was lost during the request': '请求期间失去了 Leader 身份',

  // broker/catalog/src/follower.rs
  'no response': '没有响应',
  'this broker group has not joined a cluster yet': '本 Broker 组尚未加入集群',
  'a name server lists this broker group at other addresses; after an address change, wait a few seconds, and otherwise stop the unwanted copy': '有 NameServer 记录了本 Broker 组的其他地址；如果刚更换地址，请等待几秒，否则请停止多余的副本',
  'broker group {0} has not joined a cluster yet, because its request to the catalog owner has failed: {1}': 'Broker 组 {0} 尚未加入集群，因为它向元数据目录所有者发出的请求失败：{+1}',
  'the ownership of the catalog has just moved; retry': '元数据目录的所有权刚刚转移；请重试',
  'the catalog cannot be changed, because broker group {0} cannot fetch a newer copy that a name server lists ({1}); repair the network': '无法修改元数据目录，因为 Broker 组 {0} 无法获取 NameServer 所记录的较新副本（{+1}）；请修复网络',
  'the catalog cannot be changed, because broker group {0} reaches neither its owner nor a name server; start a name server, or correct `name_servers`': '无法修改元数据目录，因为 Broker 组 {0} 既连接不到其所有者，也连接不到 NameServer；请启动 NameServer，或修正 `name_servers`',

  // broker/catalog/src/moves/batch.rs
  'the topic was deleted': '主题已被删除',
  'a message is unreadable ({0}); see `raftmq cluster losses`': '有消息无法读取（{+0}）；参见 `raftmq cluster losses`',

  // broker/catalog/src/moves/size_limit.rs
  'its disks have room for {0} bytes, but {1} would arrive; enlarge them, or see `raftmq cluster disk`': '其磁盘只能再容纳 {0} 字节，但将迁入 {1} 字节；请扩容，或参见 `raftmq cluster disk`',
  'it has {0} bytes of unconsumed messages, so {1} more would make the retention_size of {2} bytes delete some; let consumers catch up, or raise the limit with `raftmq config set retention_size SIZE`': '它有 {0} 字节的未消费消息，再迁入 {1} 字节会因 retention_size（{2} 字节）而删除部分消息；请让消费者追上进度，或用 `raftmq config set retention_size SIZE` 提高上限',
  'it is shutting down': '它正在关闭',

  // broker/catalog/src/moves/source.rs
  'the source is not a member of the cluster': '源 Broker 组不是集群成员',
  'the source is still creating queues': '源 Broker 组仍在创建队列',
  'both copies stay, so consumers receive duplicates': '两个副本都会保留，因此消费者会收到重复消息',
  'its copy is quarantined; see `raftmq cluster status`': '其副本已被隔离；参见 `raftmq cluster status`',

  // broker/catalog/src/moves/target.rs
  'broker group {0} rejects the data: {1}': 'Broker 组 {0} 拒绝接收数据：{+1}',
  'the leader of broker group {0} did not respond ({1})': 'Broker 组 {0} 的 Leader 没有响应（{+1}）',
  'its copy of the catalog is older than the copy of the source': '其元数据目录副本比源 Broker 组的旧',
  'it is still adding queues to the topic': '它仍在为该主题添加队列',
  "its clock differs from the source's by {0} ms, and the limit is {1} ms; correct the clocks": '其时钟与源 Broker 组相差 {0} 毫秒，上限为 {1} 毫秒；请校正时钟',
  'its catalog lacks the source; see `raftmq cluster status`': '其元数据目录中没有源 Broker 组；参见 `raftmq cluster status`',
  'it is being drained': '它正在排空',

  // broker/catalog/src/owner.rs
  'broker group {0} does not follow the catalog; see `raftmq cluster status`': 'Broker 组 {0} 未同步元数据目录；参见 `raftmq cluster status`',
  '{0} deletions are incomplete, and the limit is {1}; start or forget the broker groups that `raftmq cluster status` reports as missing': '有 {0} 个删除操作尚未完成，上限为 {1}；请启动或遗忘 `raftmq cluster status` 报告为缺失的 Broker 组',
  'topic {0} cannot be placed, because every broker group is draining; cancel a drain': '无法放置主题 {0}，因为所有 Broker 组都在排空；请取消其中一个排空',
  'broker group {0} is draining, and gets no topics; choose another one': 'Broker 组 {0} 正在排空，不再接收主题；请选择其他组',
  '{0} {1} cannot be created again, because broker group {2} has not confirmed its deletion; start that broker group, or if it is lost, run `raftmq cluster drain-broker-group {3} --forget`': '无法重新创建{+0} {1}，因为 Broker 组 {2} 尚未确认其删除；请启动该 Broker 组，如果它已丢失，请执行 `raftmq cluster drain-broker-group {3} --forget`',
  'require_auth cannot be enabled, because broker group {0} does not authenticate other broker groups; set tls_ca without allow_plaintext=all': '无法开启 require_auth，因为 Broker 组 {0} 不对其他 Broker 组进行认证；请设置 tls_ca，且不要设置 allow_plaintext=all',
  'require_auth cannot be disabled, because the configuration of broker group {0} sets it; remove it there and restart the nodes first': '无法关闭 require_auth，因为 Broker 组 {0} 的配置中设置了它；请先从该配置中删除并重启节点',
  'broker group {0} cannot own the catalog, because it is draining, is down or does not follow it; see `raftmq cluster status`': 'Broker 组 {0} 不能成为元数据目录所有者，因为它正在排空、不可用或未同步该目录；参见 `raftmq cluster status`',
  'broker group {0} owns the catalog; move it with `raftmq catalog transfer BROKER_GROUP` first': 'Broker 组 {0} 是元数据目录所有者；请先用 `raftmq catalog transfer BROKER_GROUP` 转移',

  // broker/catalog/src/ownership.rs
  'a promotion must check that the owner has stopped, but no name server responds; start one': '提升前必须确认所有者已停止，但没有 NameServer 响应；请启动一个',

  // broker/catalog/src/peer.rs
  'no name server lists it': '没有 NameServer 记录它',
  'the catalog is not current': '元数据目录不是最新的',

  // broker/catalog/src/rules.rs
  'broker group {0} has not joined a cluster yet, because {1}': 'Broker 组 {0} 尚未加入集群：{+1}',
  'no name server responds at {0}; start one, or correct `name_servers` and the TLS settings': '{0} 处没有 NameServer 响应；请启动一个，或修正 `name_servers` 和 TLS 配置',
  'the catalog owner is not running; start it, or if it is lost, run `raftmq catalog promote` for a member': '元数据目录所有者未运行；请启动它，如果它已丢失，请对某个成员执行 `raftmq catalog promote`',
  'it waits for the founder, broker group {0}; start that broker group, or if {1} is the first of a new cluster, set `founder` to {2} on all nodes': '它在等待创始 Broker 组 {0}；请启动该组；如果 {1} 是新集群的第一个组，请在所有节点上将 `founder` 设为 {2}',
  'broker group {0} is detached, and reaches no catalog owner; start the owner, or run `raftmq catalog promote` for a member, and then `raftmq catalog admit {1}`; if no member is left, promote the detached broker group with the newest copy': 'Broker 组 {0} 已脱离集群，且连接不到元数据目录所有者；请启动所有者，或先对某个成员执行 `raftmq catalog promote`，再执行 `raftmq catalog admit {1}`；如果已没有成员，请提升副本最新的那个已脱离的 Broker 组',
  'it has empty data directories, and its name belongs to another broker group; rename it, restore the lost data with `raftmq backup restore`, or accept the loss with `raftmq catalog admit {0}`': '其数据目录为空，而其名称属于另一个 Broker 组；请为它改名，用 `raftmq backup restore` 恢复丢失的数据，或用 `raftmq catalog admit {0}` 接受数据丢失',
  'it is detached, because it was restored, recovered or forgotten, or has changes that a promotion has discarded; preview its admission with `raftmq catalog admit {0}`, or stop its nodes if it was drained': '它已脱离集群，因为它经过了恢复、修复或遗忘，或含有被提升操作丢弃的更改；请用 `raftmq catalog admit {0}` 预览接纳结果；如果它已排空，请停止其节点',
  'its data belongs to another cluster; preview its admission with `raftmq catalog admit {0}`, or correct its `name_servers`; stop it instead if it is a test copy, and stop the other cluster if that is the unwanted one': '其数据属于另一个集群；请用 `raftmq catalog admit {0}` 预览接纳结果，或修正其 `name_servers`；如果它是测试副本，请将其停止；如果多余的是另一个集群，请停止那个集群',
  'the cluster has reached feature level {0}; upgrade all nodes of the broker group, and remove their `feature_level`': '集群已达到功能级别 {0}；请升级该 Broker 组的所有节点，并删除它们的 `feature_level`',
  'the cluster has reached its limit of {0} broker groups': '集群已达到 {0} 个 Broker 组的上限',
  'with require_auth, all broker groups need tls_ca, and must not set allow_plaintext=all': '开启 require_auth 后，所有 Broker 组都需要 tls_ca，且不能设置 allow_plaintext=all',
  'broker group {0} sets require_auth, and does not follow a catalog that anyone may change; run `raftmq config set require_auth true` at the catalog owner, or remove the setting': 'Broker 组 {0} 设置了 require_auth，不会同步任何人都能修改的元数据目录；请在元数据目录所有者上执行 `raftmq config set require_auth true`，或删除该配置',
  'the cluster rejects broker group {0} at {1}: {2}': '集群拒绝了位于 {1} 的 Broker 组 {0}：{+2}',
  'it has no copy of the catalog': '它没有元数据目录的副本',
  'it is detached, and the member {0} is running; promote a member if the owner is lost, and then run `raftmq catalog admit {1}`; to keep this copy instead, stop all members first': '它已脱离集群，而成员 {0} 正在运行；如果所有者已丢失，请提升某个成员，再执行 `raftmq catalog admit {1}`；如要改为保留此副本，请先停止所有成员',
  'it already owns the catalog': '它已是元数据目录所有者',
  'the owner, {0}, is running; use `raftmq catalog transfer {1}`': '所有者 {0} 正在运行；请使用 `raftmq catalog transfer {1}`',
  'broker group {0} has a newer copy; promote {1} instead': 'Broker 组 {0} 有更新的副本；请改为提升 {1}',
  'broker group {0} cannot be promoted, because {1}': '无法提升 Broker 组 {0}：{+1}',

  // broker/catalog/src/settings.rs
  'it is pinned': '它已被固定',
  "only the owner's configuration enables it, and none disables it": '只有所有者的配置能开启它，而任何配置都不能关闭它',
  'only the leader of the founder, {0}, configures it, while it owns the catalog': '只有创始 Broker 组 {0} 的 Leader 在拥有元数据目录期间才能配置它',
  "the cluster ignores the configured {0} = {1} and uses {2}, because {3}: remove it from this node's configuration, or to apply it, run `{4}`": '集群忽略了配置的 {0} = {1}，使用的是 {2}，因为{+3}：请将其从本节点的配置中删除；如要使其生效，请执行 `{4}`',
  'local_retention_size is ignored without tiered_storage_url: set that, or use retention_size to delete messages': '未设置 tiered_storage_url 时 local_retention_size 不生效：请设置前者，或用 retention_size 删除消息',

  // broker/catalog/src/source.rs
  'broker group {0} {1}': 'Broker 组 {0} {+1}',
  'is not a member': '不是成员',
  'sets require_auth, but the cluster does not': '设置了 require_auth，但集群没有',

  // broker/catalog/src/teams.rs
  'team {0} would have {1}, and its limit {2} is {3}; use less, or ask a super user to raise the limit': '团队 {0} 的用量将达到 {+1}，而其限额 {2} 为 {3}；请减少用量，或请超级用户提高限额',
  'an unlimited retention': '不限的保留时间',
  'a retention of {0}': '{+0}的保留时间',
  '{0} topics': '{0} 个主题',
  '{0} queues': '{0} 个队列',
  'the prefix {0} overlaps with the prefix {1} of team {2}; end each prefix with a separator, such as -': '前缀 {0} 与团队 {2} 的前缀 {1} 重叠；请让每个前缀以分隔符结尾，例如 -',
  'the cluster has reached its limit of {0} teams; delete one': '集群已达到 {0} 个团队的上限；请删除一个',

  // broker/catalog/src/writer.rs
  'broker group {0} no longer owns the catalog; retry': 'Broker 组 {0} 已不再是元数据目录所有者；请重试',
  'the data of this broker group is not that of {0}; restore it under its own name': '本 Broker 组的数据不属于 {0}；请以其原名称恢复',

  // broker/console/src/access.rs
  'access control is disabled, so this port serves only statistics; use the command line, or set require_auth = true and sign in': '访问控制未开启，此端口只提供统计数据；请使用命令行，或设置 require_auth = true 后登录',
  'this port accepts no secret key in plaintext from another host; use HTTPS, also between a proxy and this port, or set admin_plaintext_passwords = true': '此端口不接受其他主机以明文发送的 Secret key；请使用 HTTPS（代理与此端口之间也一样），或设置 admin_plaintext_passwords = true',
  'cross-site requests are not allowed': '不允许跨站请求',
  '{0} may not act as {1}; choose another user': '{0} 不能以 {1} 的身份操作；请选择其他用户',
  'no user or team names person:{0} or one of its groups; ask a super user for access, or sign in with a key': '没有用户或团队指定了 person:{0} 或其所属的组；请向超级用户申请权限，或使用密钥登录',
  "this port accepts no host name but localhost while access control is disabled; use localhost or the port's IP address, or set require_auth = true": '访问控制未开启时，此端口不接受 localhost 以外的主机名；请使用 localhost 或该端口的 IP 地址，或设置 require_auth = true',
  'access_key and secret_key are required': '必须填写 Access key 和 Secret key',
  'signed in to the console': '登录了控制台',
  'the user has just been changed; retry': '该用户刚被修改；请重试',
  'signed out': '已退出登录',

  // broker/console/src/api.rs
  'unknown path; see /v1/openapi.json for all routes': '路径未知；所有路由见 /v1/openapi.json',
  'method not allowed for this path; see /v1/openapi.json for all routes': '此路径不允许该方法；所有路由见 /v1/openapi.json',
  'timed out reading the request': '读取请求超时',
  'broker_group is not the name of a broker group': 'broker_group 不是 Broker 组的名称',
  'response exceeds {0} bytes; request less data': '响应超过 {0} 字节；请减少请求的数据量',
  'request body exceeds {0} bytes': '请求体超过 {0} 字节',
  'offsets is empty; omit it to select all dead letters': 'offsets 为空；省略它即可选择全部死信',
  'invalid request: {0}': '请求无效：{+0}',
  '{0}: {1} is not an integer from 0 to {2}': '{0}：{1} 不是 0 到 {2} 之间的整数',

  // broker/console/src/handlers.rs
  '{0} of {1} messages were acknowledged; receipt_handles[{2}] failed: {3}': '{1} 条消息中已确认 {0} 条；receipt_handles[{2}] 失败：{+3}',

  // broker/console/src/lib.rs
  'use HTTPS; without TLS, this port serves only metrics and probes': '请使用 HTTPS；不使用 TLS 时，此端口只提供指标和探针',

  // broker/console/src/proxy.rs
  'the proxy has sent its secret in plaintext; connect it with HTTPS, and replace proxy_secret': '代理以明文发送了其密钥；请让它通过 HTTPS 连接，并更换 proxy_secret',
  'the proxy must send one X-Forwarded-User of at most {0} bytes, in place of any that it has received': '代理必须恰好发送一个不超过 {0} 字节的 X-Forwarded-User，并用它替换收到的同名请求头',

  // broker/core/src/admission/authentication.rs
  'too many authentications from this address have failed; retry with backoff': '来自此地址的认证失败次数过多；请退避后重试',

  // broker/core/src/admission/disk.rs
  '{0}; sends resume when {1} MiB are free, so let consumers catch up, delete topics, or enlarge the disk': '{+0}；剩余空间达到 {1} MiB 后恢复发送，请让消费者追上进度、删除主题或扩容磁盘',
  'the disk of node {0} ({1}) is nearly full: {2} of {3} MiB are free, and the last {4} MiB are reserved for consumers and cleanup': '节点 {0} 的磁盘（{1}）即将写满：共 {3} MiB，剩余 {2} MiB，最后 {4} MiB 预留给消费和清理',

  // broker/core/src/admission/trail.rs
  'the denials beyond the hourly quota are only counted': '超出每小时配额的拒绝只计数，不记录',

  // broker/core/src/api_types.rs
  'filter type': '过滤类型',
  'unknown {0} {1}': '未知的{+0} {1}',

  // broker/core/src/commit.rs
  'the transaction has {0} bytes, and the limit is {1}, where each message and acknowledgement counts at least {2}; commit more often': '事务有 {0} 字节，上限为 {1}，其中每条消息和每次确认至少计 {2} 字节；请更频繁地提交',
  'the transaction id has {0} bytes; use 1 to {1}': '事务 ID 有 {0} 字节；应为 1 到 {1} 字节',
  'a topic of the transaction is moving to or from broker group {0}; repeat the transaction after the move': '事务涉及的某个主题正在迁入或迁出 Broker 组 {0}；请在迁移结束后重做该事务',
  'a transaction can receive from only one broker group, but has received from topic {0} in {1} and from topic {2} in {3}; move all its queues with `{4}`': '一个事务只能从一个 Broker 组接收消息，但它已从 {1} 的主题 {0} 和 {3} 的主题 {2} 接收；请用 `{4}` 迁移其所有队列',
  'an earlier attempt has rolled the transaction back; repeat it with a new id': '之前的一次尝试已回滚该事务；请用新的 ID 重做',

  // broker/core/src/config/exposure.rs
  'can send and receive messages, and delete topics and create super users with mqadmin': '收发消息，并用 mqadmin 删除主题和创建超级用户',
  'is trusted as a peer node and has full access': '被当作对等节点信任，获得全部权限',
  'can run admin commands': '执行管理命令',
  'can send and receive messages': '收发消息',
  'has full access': '获得全部权限',
  'can list topics and clients': '列出主题和客户端',
  'any host that can reach {0} ({1}) {2}': '任何能访问 {0}（{1}）的主机都可以{+2}',

  // broker/core/src/consume/follow.rs
  'local cursors need feature level 3; finish the upgrade first': '本地游标需要功能级别 3；请先完成升级',

  // broker/core/src/consume/lite_topics.rs
  'consumer group {0} receives all lite topics; do not subscribe to single ones, or use a group without lite_wildcard': '消费者组 {0} 接收所有轻量主题；请勿订阅单个轻量主题，或改用未设置 lite_wildcard 的组',

  // broker/core/src/consume/receive/deliver.rs
  'timed out reading messages; retry the receive': '读取消息超时；请重新接收',
  'failed to read messages for filter evaluation; retry the receive in a few seconds': '读取用于过滤的消息失败；请几秒后重新接收',

  // broker/core/src/consume/receive/local_bodies.rs
  'the leader failed to read the delivered messages; retry the receive': 'Leader 读取已投递的消息失败；请重新接收',

  // broker/core/src/consume/receive/mod.rs
  'lite topics do not support filters; omit the filter, and subscribe to lite topics by name unless the group receives all of them': '轻量主题不支持过滤；请省略过滤条件，并按名称订阅轻量主题，除非该组接收全部轻量主题',

  // broker/core/src/error.rs
  'consumer group {0} does not exist; create it with: {1}': '消费者组 {0} 不存在；创建命令：{1}',
  'the request has no client id': '请求没有客户端 ID',
  'the client id is {0} bytes long; the limit is {1}': '客户端 ID 有 {0} 字节，上限为 {1}',
  'client {0} has not sent its settings to this node': '客户端 {0} 尚未向本节点发送其配置',
  'authentication failed: {0}': '认证失败：{+0}',
  'authentication required; sign the request with an access key and a secret key': '需要认证；请用 Access key 和 Secret key 对请求签名',
  'authentication failed for user {0}: unknown user or wrong secret key': '用户 {0} 认证失败：用户不存在或 Secret key 错误',
  'user {0} is disabled': '用户 {0} 已被禁用',
  'permission denied: user {0} needs {1} on {2}, but no policy allows it from {3} or a policy denies it': '没有权限：用户 {0} 需要对 {2} 的 {+1} 权限，但没有策略允许从 {3} 访问，或有策略拒绝了访问',
  'permission denied: user {0} is not a super user': '没有权限：用户 {0} 不是超级用户',
  'topic {0} accepts {1} messages, not {2}; use a topic created with --type {3}': '主题 {0} 接受 {+1} 消息，不接受 {2}；请使用以 --type {3} 创建的主题',
  'topic {0} has no queue {1}; valid queue ids are 0 to {2}': '主题 {0} 没有队列 {1}；有效的队列 ID 为 0 到 {2}',
  "offset {0} is outside the queue's range of {1} to {2}": '位点 {0} 超出了队列的范围 {1} 到 {2}',
  'group {0} has no committed offset for queue {1} of topic {2}': '消费者组 {0} 在主题 {2} 的队列 {1} 上没有已提交的位点',
  'the message at offset {0} cannot be read on this node': '位点 {0} 处的消息无法在本节点读取',
  'the receipt handle does not belong to this group and topic': '该消息句柄不属于此消费者组和主题',
  'the recall handle does not belong to a message of topic {0}': '该撤回句柄不属于主题 {0} 的消息',
  'the transaction id must not be blank': '事务 ID 不能为空',
  'transaction {0} was {1} at {2}': '事务 {0} 已于 {2} {+1}',
  'the invisible duration must be between {0} s and {1} s': '不可见时间必须介于 {0} 秒和 {1} 秒之间',
  'long polling for {0} ms exceeds the {1} ms left by the deadline': '长轮询时间 {0} 毫秒超过了截止时间前剩余的 {1} 毫秒',
  'invalid start position {0} for a lite topic': '轻量主题的起始位置 {0} 无效',
  'topic {0} has type LITE; only lite consumers can receive from it': '主题 {0} 是 LITE 类型；只有轻量消费者能从中接收消息',
  'consumer group {0} has both gRPC and remoting members, which cannot share queues; the members that joined first keep the queues, so move the others to a separate group': '消费者组 {0} 同时有 gRPC 和 Remoting 成员，两者不能共用队列；先加入的成员保有队列，请将其余成员移到单独的组',
  'topic {0} is not writable; allow sends with: {1}': '主题 {0} 不可写；允许发送的命令：{1}',
  'topic {0} is not readable; allow receives with: {1}': '主题 {0} 不可读；允许接收的命令：{1}',
  'consumer group {0} is paused; resume it with: {1}': '消费者组 {0} 已暂停；恢复命令：{1}',
  'consumer group {0} does not allow broadcasting; allow it with: {1}': '消费者组 {0} 不允许广播消费；开启命令：{1}',
  'send rate limit exceeded for topic {0} ({1} messages/s); retry with backoff': '超过主题 {0} 的发送限流（{1} 条/秒）；请退避后重试',
  'topic {0} is full: {1} bytes are unconsumed, and its limit is {2}; retry when its consumers have caught up, or raise the limit with `raftmq topic update --max-size`': '主题 {0} 已满：未消费 {1} 字节，上限为 {2}；请在消费者追上进度后重试，或用 `raftmq topic update --max-size` 提高上限',
  'the outbox for topic {0} is full: {1} bytes wait for other broker groups, and the limit is {2}; `raftmq cluster status` shows what blocks them': '主题 {0} 的发件箱已满：{1} 字节在等待其他 Broker 组，上限为 {2}；`raftmq cluster status` 会显示阻塞原因',
  'long-polling limit reached for consumer group {0} on topic {1} ({2})': '消费者组 {0} 在主题 {1} 上的长轮询数已达上限（{2}）',
  'this node is at its limit of {0} concurrent receives and pulls': '本节点并发的接收和拉取请求已达上限 {0}',
  'this node is at its limit of {0} concurrent requests': '本节点的并发请求已达上限 {0}',
  'request memory limit reached for this node, this client or its source IP; retry with backoff': '本节点、此客户端或其来源 IP 的请求内存已达上限；请退避后重试',
  'memory limit for waiting pulls reached for this node or this client; retry with backoff, or raise memory_limit': '本节点或此客户端用于等待中拉取请求的内存已达上限；请退避后重试，或提高 memory_limit',
  'memory limit for unread responses reached on this node; retry with backoff': '本节点用于未读响应的内存已达上限；请退避后重试',
  'client limit reached for this node or source IP ({0} clients, {1} MiB of client data)': '本节点或来源 IP 的客户端已达上限（{0} 个客户端，{1} MiB 客户端数据）',
  'auto-creation limit reached ({0} topics, {1} consumer groups); delete unused ones, or create the topic or group with raftmq': '自动创建已达上限（{0} 个主题，{1} 个消费者组）；请删除不用的，或用 raftmq 创建主题或消费者组',
  'memory limit of {0} MiB reached for filters longer than {1} bytes (one user may use 80 % of what the others leave); use a shorter filter or delete unused consumer groups': '长度超过 {1} 字节的过滤条件已达 {0} MiB 的内存上限（单个用户最多可用其他用户剩余部分的 80%）；请使用更短的过滤条件，或删除不用的消费者组',
  'memory limit of {0} MiB reached for topics, consumer groups, lite topics and offsets (one user may use 80 % of what the others leave); delete unused topics or consumer groups, or give the brokers more memory': '主题、消费者组、轻量主题和位点已达 {0} MiB 的内存上限（单个用户最多可用其他用户剩余部分的 80%）；请删除不用的主题或消费者组，或为 Broker 增加内存',
  'lite subscription limit reached ({0} across all clients; one user may use 80 % of what the others leave); unsubscribe from unused lite topics': '轻量订阅已达上限（所有客户端合计 {0} 个；单个用户最多可用其他用户剩余部分的 80%）；请退订不用的轻量主题',
  'the broker group is overloaded: storing the send would take {0} ms, but its timeout leaves {1} ms; retry with backoff': 'Broker 组过载：存储此次发送需要 {0} 毫秒，但距超时只剩 {1} 毫秒；请退避后重试',
  'team {0} has reached its limit max_send_bytes_rate of {1} bytes/s; retry with backoff, or ask a super user to raise the limit': '团队 {0} 已达到限额 max_send_bytes_rate（{1} 字节/秒）；请退避后重试，或请超级用户提高限额',
  '{0} has added its limit of {1} MiB to the audit trail in this hour; retry later, or ask a super user to make the request': '{+0} 本小时写入的审计记录已达 {1} MiB 的上限；请稍后重试，或请超级用户发起该请求',
  'team {0} stores {1} bytes, and its limit max_stored_bytes is {2}; shorten the retention of its topics, purge them, or ask a super user to raise the limit': '团队 {0} 已存储 {1} 字节，其限额 max_stored_bytes 为 {2}；请缩短其主题的保留时间、清除主题，或请超级用户提高限额',
  'a send request must contain at least one message': '发送请求必须至少包含一条消息',
  'the messages of the request have {0} keys in total; the limit is {1}': '请求中的消息共有 {0} 个 Key，上限为 {1}',
  'all messages of a request must have the same topic': '同一请求中的所有消息必须属于同一主题',
  'the message body must not be empty': '消息体不能为空',
  'the message body is {0} bytes; the limit is {1} (message_size_max)': '消息体有 {0} 字节，上限为 {1}（message_size_max）',
  'the property name {0} is reserved': '属性名 {0} 是保留名称',
  'a property must not contain control characters': '属性不能包含控制字符',
  'the message properties are {0} bytes; the limit is {1}': '消息属性共 {0} 字节，上限为 {1}',
  'the topic deduplicates by the property {0}, whose value is {1} bytes long; the limit is {2}, so send a shorter identifier': '该主题按属性 {0} 去重，其值有 {1} 字节，上限为 {2}；请使用更短的标识',
  'a message tag {0}': '消息 Tag {+0}',
  'a message key must not be blank or contain control characters': '消息 Key 不能为空，也不能包含控制字符',
  'topic {0} is compacted, so each message must have exactly one key, not {1}': '主题 {0} 是压缩主题，每条消息必须恰好有一个 Key，而不是 {1} 个',
  'the message id must not be blank or contain control characters': '消息 ID 不能为空，也不能包含控制字符',
  'the message id is {0} bytes long; the limit is {1}': '消息 ID 有 {0} 字节，上限为 {1}',
  'a message group {0}': '消息组{+0}',
  'a lite topic name {0}': '轻量主题名称{+0}',
  'a priority must not be negative': '优先级不能为负数',
  'the transaction recovery duration is {0} s; the limit is {1} s': '事务恢复时长为 {0} 秒，上限为 {1} 秒',
  'the creation time is after the year 9999; check for milliseconds given as seconds': '创建时间晚于 9999 年；请检查是否把毫秒当成了秒',
  'the delivery time is more than {0} s in the future': '投递时间比当前时间晚 {0} 秒以上',
  'a message cannot have both {0} and {1}': '消息不能同时带有{+0}和{+1}',
  'failed to decompress the message body: {0}': '解压消息体失败：{+0}',
  'must not be blank': '不能为空',
  'must not contain control characters': '不能包含控制字符',
  "must not contain '|'": '不能包含“|”',

  // broker/core/src/log/proposer.rs
  'the proposer has stopped': '提案任务已停止',

  // broker/core/src/node/broker_groups.rs
  'site {0} has taken over from this node': '站点 {0} 已接管本节点',
  'broker group {0} has not joined a cluster yet; `raftmq cluster status` shows why': 'Broker 组 {0} 尚未加入集群；`raftmq cluster status` 会显示原因',
  'broker group {0} is detached from its cluster; run `raftmq catalog admit {1}` at a member, or `raftmq catalog promote {2}` if no member is left': 'Broker 组 {0} 已脱离集群；请在某个成员上执行 `raftmq catalog admit {1}`；如果已没有成员，则执行 `raftmq catalog promote {2}`',
  'node {0} is in the standby site {1}; connect through the name servers': '节点 {0} 位于备用站点 {1}；请通过 NameServer 连接',
  'with require_auth, communication between broker groups requires tls_ca': '开启 require_auth 后，Broker 组之间的通信需要 tls_ca',
  'this node cannot ask it, because its own broker group is not a member': '本节点所在的 Broker 组不是成员，因此无法向它查询',
  'it has no reachable leader': '它没有可达的 Leader',
  'its leader at {0} is unreachable': '其位于 {0} 的 Leader 不可达',
  'its leader at {0} does not respond': '其位于 {0} 的 Leader 没有响应',

  // broker/core/src/node/cluster_view.rs
  ', which report: {0}': '，它们报告：{+0}',
  "cannot list the queues of all broker groups, because no name server returned the topic's route; check the name servers at {0}{1}": '无法列出所有 Broker 组的队列，因为没有 NameServer 返回该主题的路由；请检查位于 {0} 的 NameServer{+1}',

  // broker/core/src/node/placement.rs
  'timed out waiting for the leader of broker group {0}; retry': '等待 Broker 组 {0} 的 Leader 超时；请重试',

  // broker/core/src/outbox/deliver.rs
  'an outbox record is corrupt: {0}': '发件箱记录已损坏：{+0}',

  // broker/core/src/peers/mod.rs
  'misdirected request for broker group {0}': '发往 Broker 组 {0} 的请求被送错了节点',

  // broker/core/src/produce/send.rs
  'another type': '其他类型',
  'a transaction': '事务',
  'a delivery time': '投递时间',
  'a message group': '消息组',
  'a lite topic': '轻量主题',
  'a priority': '优先级',

  // broker/core/src/produce/transaction.rs
  'rolled back': '回滚',
  'rolled back (a week after its last check)': '回滚（最后一次回查一周后）',
  'committed': '提交',
  'ended': '结束',

  // broker/core/src/remote/mod.rs
  'the request has {0} bytes, but at most {1} are forwarded': '请求有 {0} 字节，但最多只能转发 {1} 字节',
  'no response before the request deadline': '请求截止前没有响应',
  'failed to decode a peer message (the peer may run a different version): {0}': '解码节点间消息失败（对端可能运行着不同的版本）：{+0}',

  // broker/core/src/request/compression.rs
  'timed out validating large compressed messages; retry with fewer at a time': '校验大的压缩消息超时；请减少每次的条数后重试',
  '{0} trailing bytes after compressed data': '压缩数据之后多出 {0} 字节',
  'decompressed size exceeds {0} bytes': '解压后超过 {0} 字节',
  'checksum mismatch': '校验和不匹配',
  'compressed data is truncated': '压缩数据不完整',

  // broker/core/src/service/access.rs
  'failed to confirm that the user is still authorized: {0}': '无法确认该用户仍有权限：{+0}',
  'this node is not a member of its broker group: {0}': '本节点不是其 Broker 组的成员：{+0}',
  "this node is not a member of its broker group and may not have all users; try another node, or see this node's log for the reason": '本节点不是其 Broker 组的成员，可能缺少部分用户；请尝试其他节点，或在本节点的日志中查看原因',
  'check its `founder` and `name_servers`, and the log of its leader': '请检查其 `founder` 和 `name_servers`，以及其 Leader 的日志',
  'this broker group has no users until it joins a cluster: {0}': '本 Broker 组在加入集群之前没有用户：{+0}',
  'no request can name the topic of the audit trail; use `raftmq audit`': '请求不能指定审计记录的主题；请使用 `raftmq audit`',

  // broker/core/src/service/audit.rs
  'the change was not made, because no leader has recorded it in the audit trail within {0} s; check `raftmq cluster status`, and retry': '更改未执行，因为 {0} 秒内没有 Leader 将其写入审计记录；请检查 `raftmq cluster status` 后重试',
  'team {0}': '团队 {0}',
  'user {0}': '用户 {0}',

  // broker/core/src/service/create.rs
  'this node has not applied the new topic or group yet': '本节点尚未应用新建的主题或消费者组',
  'created on first use': '首次使用时创建',

  // broker/core/src/service/forward.rs
  'the broker group has no leader': '该 Broker 组没有 Leader',
  'the broker group has elected another leader': '该 Broker 组已选出新的 Leader',
  'request memory limit reached for this node; retry with backoff': '本节点的请求内存已达上限；请退避后重试',
  'the connection has reached its limit of {0} requests; retry with backoff': '该连接已达到 {0} 个请求的上限；请退避后重试',

  // broker/core/src/service/lookup.rs
  'invalid name server address': 'NameServer 地址无效',

  // broker/core/src/service/mod.rs
  'the node that received the request had not enabled authentication yet; retry': '收到请求的节点当时尚未开启认证；请重试',
  'broker group {0} has no leader (a quorum of its nodes must be running); retry later': 'Broker 组 {0} 没有 Leader（必须有多数节点在运行）；请稍后重试',
  '{0} leaders failed while handling this request; it will not be retried': '处理此请求期间已有 {0} 个 Leader 发生故障；不再重试',

  // broker/core/src/service/placement.rs
  'the broker group was removed or replaced during the request; retry': '请求期间该 Broker 组被移除或替换；请重试',

  // broker/core/src/service/read_index.rs
  'this node did not catch up with a leader in time; use another node': '本节点未能及时追上 Leader；请使用其他节点',

  // broker/core/src/service/registry.rs
  'a node runs raftmq {0}, which does not support request {1}; finish the upgrade': '有节点运行的是 raftmq {0}，不支持请求 {1}；请完成升级',

  // broker/filter/src/lib.rs
  'filter expression {0} contains no tag': '过滤表达式 {0} 不包含任何 Tag',

  // broker/filter/src/sql/ast.rs
  'a number': '数字',
  'a string': '字符串',
  'a condition': '条件',
  'a property': '属性',

  // broker/filter/src/sql/lexer/java.rs
  'a Java number of at most 64 bits': '不超过 64 位的 Java 数字',
  'a property, a literal or an operator': '属性、字面量或运算符',

  // broker/filter/src/sql/lexer/mod.rs
  '*/ at the end of the comment': '注释末尾的 */',
  '<> instead of !=': '<>，而不是 !=',
  'a single-quoted string or an unquoted property name': '单引号字符串或不带引号的属性名',
  'a comparison; arithmetic is not supported': '比较运算；不支持算术运算',
  'the integer 0 or a non-zero float': '整数 0 或非零浮点数',
  'a 64-bit float': '64 位浮点数',
  'an integer without leading zeros': '没有前导零的整数',
  'a 64-bit integer': '64 位整数',
  '{0} at the end of the string': '字符串末尾的 {0}',

  // broker/filter/src/sql/mod.rs
  'filter expression, column {0}: expected {1}': '过滤表达式第 {0} 列，此处应为：{+1}',

  // broker/filter/src/sql/parser.rs
  'the end': '表达式结尾',
  'BETWEEN, IN, CONTAINS, STARTSWITH or ENDSWITH': 'BETWEEN、IN、CONTAINS、STARTSWITH 或 ENDSWITH',
  'a property or a string': '属性或字符串',
  'a non-empty string': '非空字符串',
  'the lower bound first': '下界在前',
  'a property or a literal after {0}': '{0} 之后的属性或字面量',
  'a quoted string after {0}': '{0} 之后带引号的字符串',
  'CONTAINS, STARTSWITH or ENDSWITH; LIKE is not supported': 'CONTAINS、STARTSWITH 或 ENDSWITH；不支持 LIKE',
  'an operator, AND, OR or {0}': '运算符、AND、OR 或 {+0}',
  '{0}, not {1}': '{+0}，而不是{+1}',
  'a number after -': '- 之后的数字',
  'at most {0} levels of nesting': '最多 {0} 层嵌套',
  'a number or a property in an ordering comparison': '数字或属性（用于大小比较）',
  'IS NULL or IS NOT NULL, since nothing equals NULL': 'IS NULL 或 IS NOT NULL，因为任何值都不等于 NULL',

  // broker/filter/src/sql/selector/mod.rs
  'at most {0} bytes instead of {1}': '最多 {0} 字节，而不是 {1} 字节',

  // broker/filter/src/sql/selector/parser.rs
  '{0} instead of {1}': '{+0}，而不是{+1}',
  'IS NULL or IS NOT NULL': 'IS NULL 或 IS NOT NULL',
  'a property or a literal': '属性或字面量',
  'BETWEEN, IN or LIKE': 'BETWEEN、IN 或 LIKE',
  'a character after the last escape character': '最后一个转义符之后的字符',
  'a string of one character': '只含一个字符的字符串',

  // broker/grpc/src/commit.rs
  'transaction_id is empty; choose a unique id, and reuse it for retries': 'transaction_id 为空；请选择唯一的 ID，并在重试时沿用',

  // broker/grpc/src/message.rs
  'message type': '消息类型',
  'body encoding': '消息体编码',

  // broker/grpc/src/messaging.rs
  'an acknowledgement request must have at least one entry': '确认请求必须至少包含一项',
  'the entries have different results': '各项的结果不同',

  // broker/grpc/src/receive.rs
  'no message arrived before the polling timeout': '轮询超时前没有消息到达',

  // broker/state/src/acl.rs
  '{0} on {1}': '{1} 的 {0} 权限',
  'a policy must have at least one action': '策略必须至少包含一个操作',
  'invalid action {0}: expected All, Pub, Sub, Create, Update, Delete, Get or List': '操作 {0} 无效：应为 All、Pub、Sub、Create、Update、Delete、Get 或 List',
  'invalid resource {0}: expected Topic:NAME, Group:NAME, Cluster:NAME or *; end NAME with * to match a prefix': '资源 {0} 无效：应为 Topic:NAME、Group:NAME、Cluster:NAME 或 *；NAME 以 * 结尾表示前缀匹配',
  'retry and dead-letter topics are authorized through their consumer group; use Group:{0} instead of {1}': '重试主题和死信主题通过其消费者组授权；请使用 Group:{0}，而不是 {1}',
  'invalid source address {0}: expected an IP address or a CIDR block, such as 10.1.2.3 or 10.0.0.0/8': '来源地址 {0} 无效：应为 IP 地址或 CIDR 网段，例如 10.1.2.3 或 10.0.0.0/8',

  // broker/state/src/acl/users.rs
  'invalid name {0}: expected person:NAME or group:NAME, of at most {1} bytes': '名称 {0} 无效：应为 person:NAME 或 group:NAME，且不超过 {1} 字节',

  // broker/state/src/apply/claims.rs
  'a subscription of this name with another topic or selector': '主题或选择器不同的同名订阅',

  // broker/state/src/apply/groups.rs
  'the subscription of consumer group {0} to topic {1}': '消费者组 {0} 对主题 {1} 的订阅',

  // broker/state/src/apply/moves.rs
  'the move was cancelled': '迁移已取消',
  'the source has not fenced the topic': '源 Broker 组尚未封锁该主题',
  'this copy of the catalog does not list the move': '此元数据目录副本中没有该迁移',
  'the target has a conflicting copy of the topic': '目标 Broker 组中有该主题的冲突副本',
  'the topic would have {0} queues in the target, and the limit is {1}; cancel the move, and choose a broker group without this topic': '该主题在目标组中将有 {0} 个队列，上限为 {1}；请取消迁移，并选择没有该主题的 Broker 组',
  'another attempt has taken over': '已由另一次尝试接手',

  // broker/state/src/apply/preconditions.rs
  'a time, a duration or an offset must be at most 2^60': '时间、时长或位点不能超过 2^60',
  'a topic must have at most 1,024 queues': '一个主题最多有 1,024 个队列',

  // broker/state/src/apply/reply.rs
  'the topic does not exist': '主题不存在',
  'the consumer group does not exist': '消费者组不存在',
  '{0} already exists': '{+0} 已存在',
  'the receipt handle has expired or was replaced': '消息句柄已过期或已被替换',
  'transaction {0} not found: it never started, or ended more than 24 h ago': '未找到事务 {0}：它从未开始，或已结束超过 24 小时',
  'filter limit reached: the consumer group already uses {0} different filters on this topic': '过滤条件已达上限：该消费者组在此主题上已使用 {0} 个不同的过滤条件',
  'the lite topic no longer exists': '该轻量主题已不存在',
  'the topic is moving between broker groups; retry': '主题正在 Broker 组之间迁移；请重试',
  'the topic does not accept sends': '该主题不接受发送',
  'lite topic limit reached for topic {0} ({1} lite topics)': '主题 {0} 的轻量主题已达上限（{1} 个）',
  'lite subscription limit exceeded: the client would subscribe to {0} lite topics, but its consumer group allows {1} per client': '超过轻量订阅上限：该客户端将订阅 {0} 个轻量主题，而其消费者组只允许每个客户端订阅 {1} 个',
  'user {0} does not exist; create it with: {1}': '用户 {0} 不存在；创建命令：{1}',
  'the catalog was changed concurrently; retry': '元数据目录被并发修改；请重试',
  'user and policy limit reached ({0} users); delete unused users or policies': '用户和策略已达上限（{0} 个用户）；请删除不用的用户或策略',
  'another client is using it': '另一个客户端正在使用它',
  'the node has lost its contact with the leader; reconnect': '该节点与 Leader 失去了联系；请重新连接',
  'the leader proposed an invalid command: {0}; report this as a bug': 'Leader 提出了无效的命令：{+0}；请将此报告为缺陷',

  // broker/state/src/apply/timers.rs
  'cannot recall the message: it was already delivered or never existed': '无法撤回消息：它已被投递，或从未存在',
  'no delayed message with this recall handle is pending in this topic': '此主题中没有与该撤回句柄对应的待投递定时消息',

  // broker/state/src/apply/topics.rs
  'topic {0}': '主题 {0}',

  // broker/state/src/teams.rs
  'the prefix {0} starts with %, which the broker reserves': '前缀 {0} 以 % 开头，这是 Broker 保留的',
  '{0} administrators exceed the maximum {1}; name a group': '管理员有 {0} 个，超过上限 {1}；请改为指定一个组',
  'prefix': '前缀',

  // client/src/admin.rs
  'no response within {0}': '{0} 内没有响应',

  // client/src/error.rs
  'invalid address {0}: expected host:port': '地址 {0} 无效：应为 host:port',
  'failed to connect to {0}: {1}': '连接 {0} 失败：{+1}',
  '{0} did not respond to {1} within {2}': '{0} 未在 {2} 内响应 {1}',
  '{0} at {1} was interrupted: {2}': '{1} 上的 {0} 被中断：{+2}',
  '{0} at {1} was rejected: {2} ({3})': '{1} 上的 {0} 被拒绝：{+2}（{3}）',

  // client/src/message_id.rs
  'invalid message ID: expected 34 hexadecimal digits that start with 01': '消息 ID 无效：应为以 01 开头的 34 位十六进制数',

  // proto/src/catalog.rs
  'topic': '主题',
  'user': '用户',
  'team': '团队',

  // proto/src/destination.rs
  'JMS queue': 'JMS 队列',
  'JMS topic': 'JMS 主题',

  // proto/src/framed.rs
  'the peer closed the connection': '对端关闭了连接',

  // proto/src/json.rs
  'This is only a preview, and nothing was changed. To apply it, repeat it with ?execute=true (HTTP API) or --execute (command line).': '这只是预览，未做任何更改。如要应用，请加上 ?execute=true（HTTP API）或 --execute（命令行）重新执行。',

  // proto/src/limits.rs
  '{0} has more than {1} entries': '{0} 的条目超过 {1} 个',
  '{0} has {1} bytes; at most {2} are allowed': '{0} 有 {1} 字节；最多允许 {2} 字节',
  'failed to decode the request': '解码请求失败',

  // proto/src/names.rs
  'the {0} name is blank': '{+0}名称为空',
  'the {0} name has {1} bytes; at most {2} are allowed': '{+0}名称有 {1} 字节；最多允许 {2} 字节',
  'the {0} name contains {1}; {2}': '{+0}名称包含 {1}；{+2}',
  'the name {0} selects {1}, which RaftMQ does not support; {2}': '名称 {0} 表示{+1}，RaftMQ 不支持此功能；{+2}',
  'the {0} name {1} is reserved for the system; choose another name': '{+0}名称 {1} 是系统保留名称；请换一个名称',
  'the topic name prefix {0} is reserved for the broker; choose another name': '主题名称前缀 {0} 由 Broker 保留；请换一个名称',
  'call createSharedDurableConsumer on the topic instead': '请改为对主题调用 createSharedDurableConsumer',
  'a wildcard': '通配符',
  'send to one topic, and receive with a selector': '请发送到一个主题，并用选择器接收',
  'a composite destination': '组合目的地',
  'send to each destination in one transaction': '请在一个事务中分别发送到各目的地',
  'the queue of a virtual topic': '虚拟主题的队列',
  'a fully qualified queue': '完全限定的队列',
  'destination options': '目的地选项',
  'set the prefetch in the connection URI, and for an exclusive consumer, give all messages one JMSXGroupID': '请在连接 URI 中设置预取数量；如需独占消费者，请为所有消息设置同一个 JMSXGroupID',
  'the shared dead-letter queue': '共享死信队列',
  'receive from the queue %DLQ%%QUEUE%NAME of each queue': '请从各队列对应的 %DLQ%%QUEUE%NAME 队列接收',
  'the expiry queue': '过期队列',
  'put the deadline in a property, and check it in the consumer': '请将截止时间放入属性，并在消费者中检查',
  'advisories or management messages': '通知消息或管理消息',
  'use the metrics or the HTTP API': '请使用指标或 HTTP API',
  'consumer group': '消费者组',
  'topic {0} does not exist: the broker creates it when consumer group {1} needs it': '主题 {0} 不存在：Broker 会在消费者组 {1} 需要时创建它',
  'topic {0} does not exist: the broker creates it when consumer group {1} needs it; create the group with: {2}': '主题 {0} 不存在：Broker 会在消费者组 {1} 需要时创建它；创建该组的命令：{2}',
  'topic {0} does not exist; create it with: {1}': '主题 {0} 不存在；创建命令：{1}',
  'only a-z, A-Z, 0-9 and % | - _ are allowed': '只允许 a-z、A-Z、0-9 以及 % | - _',
  'only a-z, A-Z, 0-9, inner dots and % | - _ are allowed': '只允许 a-z、A-Z、0-9、非首尾的点号以及 % | - _',
  'only printable characters other than * and the comma are allowed, and no dot or space at either end': '只允许除 * 和半角逗号以外的可打印字符，且首尾不能是点号或空格',

  // proto/src/route.rs
  'the change is stored, and it will apply it when it is reachable': '更改已保存，该组恢复可达后会应用',

  // proto/src/signature.rs
  '{0} must be a date such as 20260131T235959Z': '{0} 必须是形如 20260131T235959Z 的日期',
  "the signature's date {0} is {1} s in the {2}, but at most {3} s are allowed; check the clocks of the client and the broker, or signature_age_max": '签名日期 {0} 比当前时间{+2} {1} 秒，但最多允许 {3} 秒；请检查客户端和 Broker 的时钟，或 signature_age_max',
  'invalid credentials: expected ACCESS_KEY:SECRET_KEY': '凭据无效：应为 ACCESS_KEY:SECRET_KEY',
  'past': '早',
  'future': '晚',

  // transport/src/connect.rs
  'the certificate of {0} identifies {1}, not {2}': '{0} 的证书标识的是 {+1}，而不是 {+2}',

  // transport/src/handshake_error.rs
  'TLS handshake failed: {0}': 'TLS 握手失败：{+0}',
};
