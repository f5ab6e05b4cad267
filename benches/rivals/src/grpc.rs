//! gRPC with tonic. It has only calls.

use std::convert::Infallible;

use bytes::Bytes;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, client, server};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::System;
use crate::child::{block_on, concurrent, serve, take_orders};
use crate::shape::Shape;

pub(crate) const SYSTEM: System = System {
    name: "gRPC",
    goal: 3.0,
    counterpart: |shape| {
        (shape.without(&["pipelined", "multi-thread"]).name == "call").then(|| shape.clone())
    },
    needs_middle: |_| false,
    run: |role, shape, addresses| match role {
        "sender" => block_on(shape, send(shape, addresses[0])),
        _ => block_on(shape, receive(shape, addresses[0])),
    },
};

fn codec() -> ProstCodec<Bytes, Bytes> {
    ProstCodec::default()
}

async fn receive(shape: &Shape, address: &str) {
    async fn echo(request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
        Ok(Response::new(request.into_inner()))
    }
    let service = service_fn(|request| async {
        Ok::<_, Infallible>(server::Grpc::new(codec()).unary(service_fn(echo), request).await)
    });
    let incoming = TcpIncoming::bind(address.parse().unwrap()).unwrap().with_nodelay(Some(true));
    tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
    serve(shape).await;
}

async fn send(shape: &Shape, address: &str) {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let payload = shape.payload();
    let call = async |_| {
        let mut client = client::Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let request = Request::new(payload.clone());
        client.unary(request, PathAndQuery::from_static("/bench/Echo"), codec()).await.unwrap();
    };
    take_orders(shape, async |count| concurrent(shape, count, &call).await).await;
}
