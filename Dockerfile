# One image for each program, with BuildKit: docker build --target mqbroker -t mqbroker .
# The other targets are mqnamesrv, rocketctl and operator. Each has one static program, without a shell or libc,
# and can run with a read-only root file system. deploy/images.sh builds the same images without a Docker engine.
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
# A static glibc binary; its resolver needs only /etc/hosts and /etc/resolv.conf, which the container runtime provides.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    target=$(uname -m)-unknown-linux-gnu && \
    RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --locked --target "$target" && \
    deploy/image-files.sh "target/$target/release" /out

FROM scratch AS base
LABEL org.opencontainers.image.vendor="RocketCluster" \
      org.opencontainers.image.version="0.1.0" \
      org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/local/bin:/bin ROCKETCLUSTER_IN_IMAGE=true
COPY --from=build /out/etc /etc

# User and home are those of Apache's image. A new named volume gets the owner of the directory that it covers.
FROM base AS server
COPY --from=build --chown=3000:3000 /out/home /home/rocketmq
COPY --from=build --chown=3000:3000 /out/data /data
ENV HOME=/home/rocketmq
WORKDIR /home/rocketmq
USER 3000:3000

FROM server AS mqnamesrv
LABEL org.opencontainers.image.title="mqnamesrv" \
      org.opencontainers.image.description="A name server and controller for RocketMQ clusters"
COPY --from=build /out/mqnamesrv /
EXPOSE 9876 19876
HEALTHCHECK --interval=5s --timeout=10s --start-period=2m CMD ["mqnamesrv", "--health-check"]
ENTRYPOINT ["mqnamesrv"]

FROM server AS mqbroker
LABEL org.opencontainers.image.title="mqbroker" \
      org.opencontainers.image.description="A broker for RocketMQ clients"
COPY --from=build /out/mqbroker /
EXPOSE 8081 10909 10911 10912 10913 40911
HEALTHCHECK --interval=5s --timeout=10s --start-period=2m CMD ["mqbroker", "--health-check"]
ENTRYPOINT ["mqbroker"]

FROM base AS rocketctl
LABEL org.opencontainers.image.title="rocketctl" \
      org.opencontainers.image.description="Command line and console for RocketMQ clusters, and a standalone server for tests"
COPY --from=build /out/rocketctl /
COPY --from=build --chown=65532:65532 /out/data /data
ENV HOME=/data ROCKETCTL_STANDALONE_DIR=/data
USER 65532:65532
EXPOSE 8081 8090 9876 10911
HEALTHCHECK --interval=5s --timeout=10s --start-period=2m CMD ["rocketctl", "--health-check"]
ENTRYPOINT ["rocketctl"]

FROM base AS operator
LABEL org.opencontainers.image.title="operator" \
      org.opencontainers.image.description="Runs RocketMQ clusters on Kubernetes"
COPY --from=build /out/operator /
USER 65532:65532
EXPOSE 8080
ENTRYPOINT ["operator"]
