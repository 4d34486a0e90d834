# docker build -f helm/Dockerfile -t heliograph:0.2.0 .
FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --profile dist --locked -p heliograph-node --no-default-features --features jemalloc \
 && strip target/dist/heliograph && .ci/image target/dist/heliograph /image

FROM scratch
COPY --from=build /image /
USER 10001:10001
ENTRYPOINT ["/usr/bin/heliograph"]
