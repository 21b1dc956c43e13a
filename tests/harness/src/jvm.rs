//! Options and files for the JVMs that run Apache's servers, tools and clients.

/// The JVM options that Apache's remoting library and store need on JDK 25.
pub const REFLECTION_OPTIONS: &[&str] = &[
    "--add-opens=java.base/java.nio=ALL-UNNAMED",
    "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
    "--add-opens=java.base/java.lang=ALL-UNNAMED",
    "--add-opens=java.base/java.util=ALL-UNNAMED",
    "-Dio.netty.tryReflectionSetAccessible=true",
];

/// The JVM options that Apache's servers get in addition to [`REFLECTION_OPTIONS`].
pub const SERVER_OPTIONS: &[&str] = &[
    "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
    "-XX:MaxDirectMemorySize=1g",
    // Disable TLS. Otherwise the server spends most of its startup time generating RSA keys for
    // self-signed certificates.
    "-Dtls.server.mode=disabled",
];

/// The logging config files that the servers and tools of RocketMQ 4.9 expect in the directory
/// `conf`.
pub const LOG_CONFIGS: [&str; 3] = [
    "logback_namesrv.xml",
    "logback_broker.xml",
    "logback_tools.xml",
];

/// The content for the files in [`LOG_CONFIGS`] that turns logging off.
pub const NO_LOGGING: &str = "<configuration><root level=\"OFF\"/></configuration>\n";
