# The zmesh image. See docs/operating/install.md.

FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
# The commit that `zmesh version` shows; the build context has no history.
ARG ZMESH_COMMIT
RUN cargo build -p zmesh --profile dist --features dist --locked

# The base has the C and C++ runtimes. The binary has everything else, including the public root certificates.
FROM debian:bookworm-slim
# A new volume inherits the owner of /data.
RUN install -d -o 10001 -g 10001 -m 700 /data
COPY --from=build /src/target/dist/zmesh /usr/local/bin/zmesh
# Numeric, so that Kubernetes can verify `runAsNonRoot`.
USER 10001:10001
# Commands find admin.token in the data directory. A restore spools to TMPDIR, and the root may be read-only.
ENV ZMESH_DATA_DIR=/data/zmesh TMPDIR=/data
WORKDIR /data
VOLUME /data
EXPOSE 7700 7780
ENTRYPOINT ["zmesh"]
CMD ["serve"]
