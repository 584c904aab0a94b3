//! The service `Watch`.

mod dispatcher;
mod index;
mod response_stream;
mod stream_state;

use std::sync::Arc;

use tonic::{Request, Response, Status, Streaming};

pub use self::dispatcher::WatchDispatcher;
use self::index::WatchedKeyRange;
pub use self::response_stream::{WatchResponseStream, split_into_fragments};
use self::stream_state::{SharedWatchStream, WatchSpec};
use super::request_router::too_large_error_to_grpc_go;
use super::{EtcdServices, GrpcResult};
use crate::EtcdError;
use crate::auth::{PermissionType, RequestCredentials};
use crate::error::EtcdResult;
use netpipe_store::Revision;
use netpipe_store::proto::etcdserverpb::watch_create_request::FilterType;
use netpipe_store::proto::etcdserverpb::watch_request::RequestUnion;
use netpipe_store::proto::etcdserverpb::watch_server::Watch;
use netpipe_store::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

/// The id of no watch (etcd: `clientv3.InvalidWatchID`).
const INVALID_WATCH_ID: i64 = -1;

#[tonic::async_trait]
impl Watch for EtcdServices {
    type WatchStream = WatchResponseStream;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> GrpcResult<WatchResponseStream> {
        let reader = WatchRequestHandler {
            claim: self.extract_credentials(&request),
            shared: self.hub.create_stream(),
            services: self.clone(),
        };
        let shared = Arc::clone(&reader.shared);
        let reading = tokio::spawn(reader.serve_requests(request.into_inner()));
        let output = WatchResponseStream::new(self.clone(), shared, Some(reading.abort_handle()));
        Ok(Response::new(output))
    }
}

/// The reader of the client's requests.
struct WatchRequestHandler {
    services: EtcdServices,
    shared: Arc<SharedWatchStream>,
    claim: RequestCredentials,
}

impl WatchRequestHandler {
    /// Reads until the client says no more; its watchers go on then, as etcd's do.
    async fn serve_requests(self, mut requests: Streaming<WatchRequest>) {
        loop {
            self.shared.wait_for_queue_space().await;
            let asked = match requests.message().await {
                Ok(Some(request)) => self.handle_request(request).await,
                Ok(None) => return,
                Err(status) => Err(too_large_error_to_grpc_go(&status).unwrap_or(status)),
            };
            if let Err(status) = asked {
                return self.shared.end_with_error(status);
            }
        }
    }

    async fn handle_request(&self, request: WatchRequest) -> Result<(), Status> {
        let hub = &self.services.hub;
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => return self.create_watch(create).await,
            Some(RequestUnion::CancelRequest(cancel))
                if self.shared.cancel_watcher(hub, cancel.watch_id) =>
            {
                self.shared
                    .lock_state()
                    .queue_control_response(WatchResponse {
                        header: self.services.response_header(self.revision()),
                        watch_id: cancel.watch_id,
                        canceled: true,
                        ..WatchResponse::default()
                    });
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                let mut state = self.shared.lock_state();
                state.progress_asked = true;
                state.wake();
            }
            // There was no such watch, which etcd passes over.
            Some(RequestUnion::CancelRequest(_)) | None => {}
        }
        Ok(())
    }

    async fn create_watch(&self, create: WatchCreateRequest) -> Result<(), Status> {
        if create.start_revision < 0 {
            self.send_create_rejection(EtcdError::Compacted.text().to_owned());
            return Ok(());
        }
        if let Err(error) = self.check_read_permission(&create).await {
            // Go's text of a status, as etcd sends it here.
            let code = go_grpc_code_name(&error);
            let text = error.text();
            self.send_create_rejection(format!("rpc error: code = {code} desc = {text}"));
            return Ok(());
        }
        let id = create.watch_id;
        let progress = create.progress_notify;
        let Some(wanted) = request_to_watch_spec(create) else {
            self.send_create_rejection("mvcc: watcher range is empty".to_owned());
            return Ok(());
        };
        let hub = &self.services.hub;
        let machine = self.services.node.state_machine();
        let created = |watch_id, revision| WatchResponse {
            header: self.services.response_header(revision),
            watch_id,
            created: true,
            ..WatchResponse::default()
        };
        let made = self
            .shared
            .create_watcher(hub, machine, id, wanted, progress, created)?;
        if let Err(reason) = made {
            self.send_create_rejection(reason.to_owned());
        }
        Ok(())
    }

    async fn check_read_permission(&self, create: &WatchCreateRequest) -> EtcdResult {
        let auth = self.services.node.state_machine().auth();
        if !auth.enabled() {
            return Ok(());
        }
        let who = auth.identify_user(&self.claim).await?;
        let key = normalize_empty_key(&create.key);
        auth.state()
            .check_range(&who, &key, &create.range_end, PermissionType::Read)
    }

    fn revision(&self) -> Revision {
        self.services.node.state_machine().revision()
    }

    fn send_create_rejection(&self, cancel_reason: String) {
        self.shared
            .lock_state()
            .queue_control_response(WatchResponse {
                header: self.services.response_header(self.revision()),
                watch_id: INVALID_WATCH_ID,
                created: true,
                canceled: true,
                cancel_reason,
                ..WatchResponse::default()
            });
    }
}

/// The range of a watcher; none if no key can be in it.
fn request_to_watch_spec(create: WatchCreateRequest) -> Option<WatchSpec> {
    let filters = |kind: FilterType| create.filters.contains(&i32::from(kind));
    Some(WatchSpec {
        no_put: filters(FilterType::Noput),
        no_delete: filters(FilterType::Nodelete),
        prev_kv: create.prev_kv,
        fragment: create.fragment,
        start: create.start_revision,
        range: (normalize_empty_key(&create.key), create.range_end.clone()),
        span: Arc::new(WatchedKeyRange::new(create.key, create.range_end)?),
    })
}

/// An empty key is the first there can be.
fn normalize_empty_key(key: &[u8]) -> Vec<u8> {
    if key.is_empty() {
        vec![0]
    } else {
        key.to_vec()
    }
}

/// Go's name of an error code.
fn go_grpc_code_name(error: &EtcdError) -> &'static str {
    match error.code() {
        tonic::Code::Unauthenticated => "Unauthenticated",
        tonic::Code::InvalidArgument => "InvalidArgument",
        _ => "PermissionDenied",
    }
}
