// The Chinese texts for what no single format string of the server contains. See zh-server.js for the notation.

// biome-ignore format: each text is on one line with its translation.
export default {
  // Texts that the server joins or extends.
  '{0}; {1}': '{+0}；{+1}',
  '{0}. {1}': '{+0}。{+1}',
  '{0}, {1}': '{+0}、{+1}',
  '{0} and {1}': '{+0} 和 {+1}',
  '{0} or {1}': '{+0} 或 {+1}',
  '{0}. So do further consumer groups ({1}): {2}': '{+0}。另有 {1} 个消费者组也是如此：{2}',
  "{0} at the topic's size limit": '{+0}，因为主题已达到大小上限',
  '{0} rejections in {1} s: {2}': '{1} 秒内拒绝 {0} 次：{+2}',
  'nothing at {0}': '{+0} 未设置',

  // Counts and durations.
  '{0} message': '{0} 条消息',
  '{0} messages': '{0} 条消息',
  '{0} message was': '{0} 条消息',
  '{0} messages were': '{0} 条消息',
  '{0} message waits': '{0} 条消息在等待',
  '{0} messages wait': '{0} 条消息在等待',
  '{0} message arrives': '到达 {0} 条消息',
  '{0} messages arrive': '到达 {0} 条消息',
  '{0} is': '{0} 条',
  '{0} are': '{0} 条',
  '{0} known client': '{0} 个已知客户端',
  '{0} known clients': '{0} 个已知客户端',
  '{0} us': '{0} 微秒',
  '{0} ms': '{0} 毫秒',
  '{0} s': '{0} 秒',
  '{0} min': '{0} 分钟',
  '{0} h': '{0} 小时',
  '{0} d': '{0} 天',

  // The errors of libraries and of the operating system.
  'Connection refused (os error {0})': '连接被拒绝（系统错误 {0}）',
  'Connection reset by peer (os error {0})': '连接被对端重置（系统错误 {0}）',
  'Connection timed out (os error {0})': '连接超时（系统错误 {0}）',
  'No route to host (os error {0})': '没有到该主机的路由（系统错误 {0}）',
  'No space left on device (os error {0})': '磁盘空间不足（系统错误 {0}）',
  'No such file or directory (os error {0})': '文件或目录不存在（系统错误 {0}）',
  'Permission denied (os error {0})': '没有权限（系统错误 {0}）',
  '{0}: invalid type: {1}, expected {2}': '{0}：类型 {1} 无效，应为{+2}',
  '{0}: unrecognized enum value {1}': '{0}：无法识别的枚举值 {1}',
  'unrecognized field name {0}': '无法识别的字段名 {0}',
  '{0}: unrecognized field name {1}': '{0}：无法识别的字段名 {1}',
  'a boolean': '布尔值',
  'tcp connect error: {0}': 'TCP 连接失败：{+0}',
  'transport error': '传输错误',
  'transport error: {0}': '传输错误：{+0}',
};
