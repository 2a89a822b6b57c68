//! Answers the requests to a mock S3 server with `s3s`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use s3s::auth::SimpleAuth;
use s3s::service::S3ServiceBuilder;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::{BUCKET, BucketServer, KEY_ID, SECRET};

/// Returns whether the request is a conditional write under `ignores/HEADER/` that carries that
/// header. The server reports success for such writes, like S3 implementations that do not support
/// the condition.
fn ignores_condition(request: &Request<Incoming>) -> bool {
    let header = request
        .uri()
        .path()
        .split('/')
        .skip_while(|&part| part != "ignores")
        .nth(1);
    request.method() == "PUT" && header.is_some_and(|header| request.headers().contains_key(header))
}

/// The tasks of a running server, which end when this is dropped.
pub(super) struct Listener {
    accept_task: tokio::task::JoinHandle<()>,
    connection_tasks: Arc<Mutex<JoinSet<()>>>,
}

impl BucketServer {
    pub(super) async fn listen(folder: &Path, address: Option<SocketAddr>) -> Self {
        std::fs::create_dir_all(folder.join(BUCKET)).expect("a bucket is a folder");
        let mut builder = S3ServiceBuilder::new(s3s_fs::FileSystem::new(folder).expect("a folder"));
        builder.set_auth(SimpleAuth::from_single(KEY_ID, SECRET));
        let service = builder.build();
        let address = address.unwrap_or_else(|| ([127, 0, 0, 1], 0).into());
        let listener = TcpListener::bind(address).await.expect("a free address");
        let address = listener.local_addr().expect("bound");
        let connection_tasks: Arc<Mutex<JoinSet<()>>> = Arc::default();
        let connections = connection_tasks.clone();
        let refuses_presigned = Arc::new(AtomicBool::new(false));
        let refuse_flag = refuses_presigned.clone();
        let write_turn = Arc::new(tokio::sync::Mutex::new(()));
        let accept_task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let service = service.clone();
                let refuse_flag = refuse_flag.clone();
                let write_turn = write_turn.clone();
                let service = service_fn(move |request: Request<Incoming>| {
                    let is_presigned = request
                        .uri()
                        .query()
                        .is_some_and(|query| query.contains("X-Amz-Signature"));
                    let service = service.clone();
                    let refused = is_presigned && refuse_flag.load(Ordering::SeqCst);
                    let write_turn = write_turn.clone();
                    async move {
                        if refused {
                            return Ok(Response::builder()
                                .status(403)
                                .body(s3s::Body::empty())
                                .expect("an answer"));
                        }
                        if ignores_condition(&request) {
                            return Ok(Response::builder()
                                .header("etag", "\"0\"")
                                .body(s3s::Body::empty())
                                .expect("an answer"));
                        }
                        // `s3s` checks a condition and then writes. In S3 that is one step.
                        let has = |header| request.headers().contains_key(header);
                        let _turn = match has("if-none-match") || has("if-match") {
                            true => Some(write_turn.lock().await),
                            false => None,
                        };
                        service.call(request.map(s3s::Body::from)).await
                    }
                });
                let serve = async move {
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(socket), service)
                        .await;
                };
                connections
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .spawn(serve);
            }
        });
        Self {
            address,
            refuses_presigned,
            _listener: Listener {
                accept_task,
                connection_tasks,
            },
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.accept_task.abort();
        self.connection_tasks
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .abort_all();
    }
}
