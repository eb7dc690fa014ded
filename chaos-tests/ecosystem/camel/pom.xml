<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>raftmq</groupId>
    <artifactId>ecosystem</artifactId>
    <version>1</version>
  </parent>

  <artifactId>camel</artifactId>

  <dependencies>
    <dependency>
      <groupId>org.apache.camel</groupId>
      <artifactId>camel-core</artifactId>
      <version>4.17.0</version>
    </dependency>
    <dependency>
      <groupId>org.apache.camel</groupId>
      <artifactId>camel-rocketmq</artifactId>
      <version>4.17.0</version>
    </dependency>
  </dependencies>
</project>
