# Builds the image of `make release` on any machine that has a container builder:
#   docker build -f deploy/Dockerfile -t raftmq:0.3.0 .
# The project's tests do not build this file, because the test machines cannot pull the base image.
FROM rust:1-bookworm AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends libclang-dev python3 ca-certificates
WORKDIR /src
COPY . .
# jemalloc fails on a kernel with larger pages than it was built for, and arm64 kernels use up to 64 KiB.
RUN if [ "$(uname -m)" = aarch64 ]; then export JEMALLOC_SYS_WITH_LG_PAGE=16; fi \
    && ROCKSDB_COMPILE=1 cargo build --profile dist --locked --package raftmq --features object-store \
    && deploy/image.sh target/dist/raftmq /image

# Keep this stage in line with build_image in release.sh.
FROM scratch
COPY --from=build /image /
LABEL org.opencontainers.image.title=RaftMQ \
    org.opencontainers.image.description="Raft-replicated message broker for RocketMQ clients" \
    org.opencontainers.image.licenses=Apache-2.0
ENV PATH=/usr/bin RAFTMQ_DEV_LISTEN=0.0.0.0
# The user is numeric because Kubernetes can verify runAsNonRoot only for numeric users.
USER 10001:10001
WORKDIR /data
EXPOSE 8081 5672 8184
ENTRYPOINT ["/usr/bin/raftmq"]
CMD ["dev"]
