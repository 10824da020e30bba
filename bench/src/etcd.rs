//! etcd as a yardstick: three of its servers on this machine, and clients that put values by gRPC.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use http::uri::PathAndQuery;
use prost::Message;
use tokio::runtime::{Builder, Runtime};
use tonic::Request;
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use crate::{Outcome, Write};

const TIMEOUT: Duration = Duration::from_secs(30);

/// `etcdserverpb.PutRequest`
#[derive(Clone, PartialEq, Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// The benchmark ignores the response.
#[derive(Clone, PartialEq, Message)]
struct Done {}

pub struct Etcd {
    servers: Vec<Child>,
    clients: Vec<String>,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for server in &mut self.servers {
            // It may have ended.
            let _ = server.kill().and_then(|()| server.wait());
        }
    }
}

impl Etcd {
    /// `MANIAC_ETCD` is the program; see `run.sh`.
    pub fn start(directory: &Path) -> Outcome<Etcd> {
        std::fs::create_dir_all(directory)?;
        let program = std::env::var("MANIAC_ETCD").unwrap_or_else(|_| "etcd".into());
        let free = || -> Outcome<String> { Ok(format!("http://{}", TcpListener::bind("127.0.0.1:0")?.local_addr()?)) };
        let urls = (0..3).map(|_| Ok((free()?, free()?))).collect::<Outcome<Vec<_>>>()?;
        let all: Vec<String> = urls.iter().enumerate().map(|(n, (peer, _))| format!("n{n}={peer}")).collect();
        let servers = urls.iter().enumerate().map(|(n, (peer, client))| {
            let name = format!("n{n}");
            let mut command = Command::new(&program);
            command.args(["--name", &name, "--data-dir", &name, "--initial-cluster", &all.join(",")]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.args(["--listen-client-urls", client, "--advertise-client-urls", client, "--log-level", "error"]);
            command.current_dir(directory).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
        });
        let servers = servers.collect::<Result<_, _>>().map_err(|error| format!("{program}: {error}"))?;
        let etcd = Etcd { servers, clients: urls.into_iter().map(|(_, client)| client).collect() };
        let begun = Instant::now();
        while let Err(error) = etcd.writer(0).and_then(|mut put| put()) {
            if begun.elapsed() > TIMEOUT {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(etcd)
    }

    pub fn writer(&self, key: usize) -> Outcome<Write> {
        let threads: Runtime = Builder::new_current_thread().enable_all().build()?;
        let endpoint = Endpoint::from_shared(self.clients[0].clone())?.tcp_nodelay(true);
        let mut grpc = Grpc::new(threads.block_on(endpoint.connect())?);
        let put = Put { key: format!("key {key}").into(), value: vec![1] };
        Ok(Box::new(move || {
            threads.block_on(async {
                grpc.ready().await?;
                let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
                grpc.unary(Request::new(put.clone()), path, ProstCodec::<Put, Done>::default()).await?;
                Ok(())
            })
        }))
    }
}
