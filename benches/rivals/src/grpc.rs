//! gRPC with tonic, on a current-thread runtime. It has no publications.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Runtime;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, client, server};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::PAYLOAD;
use crate::measure::{Sample, System, concurrent};
use crate::mesh::runtime;
use crate::responder::{Responder, free_address, report_ready};

struct Grpc {
    channel: Channel,
    runtime: Runtime,
    _responder: Responder,
}

fn codec() -> ProstCodec<Bytes, Bytes> {
    ProstCodec::default()
}

pub(crate) fn connect(system: &str) -> Box<dyn System> {
    let address = free_address();
    let responder = Responder::start(system, &address);
    let runtime = runtime();
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let channel = runtime.block_on(endpoint.connect()).unwrap();
    Box::new(Grpc { channel, runtime, _responder: responder })
}

pub(crate) fn respond(_system: &str, address: &str) {
    async fn echo(request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
        Ok(Response::new(request.into_inner()))
    }
    let service = service_fn(|request| async {
        Ok::<_, Infallible>(server::Grpc::new(codec()).unary(service_fn(echo), request).await)
    });
    runtime().block_on(async {
        let listener = TcpIncoming::bind(address.parse().unwrap()).unwrap();
        report_ready();
        let incoming = listener.with_nodelay(Some(true));
        Server::builder().serve_with_incoming(service, incoming).await.unwrap();
    });
}

impl System for Grpc {
    fn request(&mut self, in_flight: usize, length: Duration) -> Sample {
        self.runtime.block_on(concurrent(in_flight, length, async || {
            let mut client = client::Grpc::new(self.channel.clone());
            client.ready().await.unwrap();
            let request = Request::new(Bytes::from_static(PAYLOAD));
            client.unary(request, PathAndQuery::from_static("/bench/Echo"), codec()).await.unwrap();
        }))
    }

    fn publish(&mut self, _length: Duration) -> Option<Sample> {
        None
    }
}
