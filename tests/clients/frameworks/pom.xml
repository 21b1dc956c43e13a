<?xml version="1.0" encoding="UTF-8"?>
<!--
  Frameworks and old clients, which cannot share a class path. Each has a profile and a class:
    mvn -q -B package -Dclient=spring -Drocketmq.version=2.3.6 -Dout=<folder>
  leaves every jar in <folder>/lib.
-->
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 http://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <groupId>rocketcluster</groupId>
  <artifactId>frameworks</artifactId>
  <version>0</version>
  <packaging>jar</packaging>

  <properties>
    <!-- The Spring Framework versions that these starters use cannot read the class files of Java 25. -->
    <maven.compiler.release>17</maven.compiler.release>
    <maven.test.skip>true</maven.test.skip>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>

  <profiles>
    <profile>
      <id>spring</id>
      <activation><property><name>client</name><value>spring</value></property></activation>
      <properties><main>SpringStarter</main></properties>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-spring-boot-starter</artifactId><version>${rocketmq.version}</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>spring-grpc</id>
      <activation><property><name>client</name><value>spring-grpc</value></property></activation>
      <properties><main>SpringGrpcStarter</main></properties>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-v5-client-spring-boot-starter</artifactId><version>${rocketmq.version}</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>spring-cloud</id>
      <activation><property><name>client</name><value>spring-cloud</value></property></activation>
      <properties><main>SpringCloudStream</main></properties>
      <dependencies>
        <dependency><groupId>com.alibaba.cloud</groupId><artifactId>spring-cloud-starter-stream-rocketmq</artifactId><version>${rocketmq.version}</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>alibaba</id>
      <activation><property><name>client</name><value>alibaba</value></property></activation>
      <properties><main>AlibabaClient</main></properties>
      <dependencies>
        <dependency><groupId>com.alibaba.rocketmq</groupId><artifactId>rocketmq-client</artifactId><version>${rocketmq.version}</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>streams</id>
      <activation><property><name>client</name><value>streams</value></property></activation>
      <properties><main>StreamsWordCount</main></properties>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-streams</artifactId><version>${rocketmq.version}</version></dependency>
      </dependencies>
    </profile>
  </profiles>

  <build>
    <directory>${out}/build</directory>
    <plugins>
      <plugin><artifactId>maven-resources-plugin</artifactId><version>3.5.0</version></plugin>
      <plugin><artifactId>maven-surefire-plugin</artifactId><version>3.7.0</version></plugin>
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId>
        <version>3.16.0</version>
        <configuration>
          <proc>none</proc>
          <includes><include>**/Checks.java</include><include>**/${main}.java</include></includes>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <version>3.5.1</version>
        <configuration>
          <outputDirectory>${out}/lib</outputDirectory>
          <finalName>rocketcluster-clients</finalName>
          <archive><manifest><mainClass>rocketcluster.clients.${main}</mainClass><addClasspath>true</addClasspath></manifest></archive>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
        <executions>
          <execution>
            <phase>package</phase>
            <goals><goal>copy-dependencies</goal></goals>
            <configuration><outputDirectory>${out}/lib</outputDirectory><includeScope>runtime</includeScope></configuration>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
