//! etcd's gRPC service `Watch`, which tells clients such as `netpipe kv watch` about changes to
//! keys.
//!
//! A *stream* is one gRPC call, on which a client creates any number of *watchers*. A watcher that
//! is refused gets a response that is both `created` and `canceled`, and the stream carries on.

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
use super::request_router::reword_too_large_error_like_grpc_go;
use super::{EtcdServices, GrpcResult};
use crate::EtcdError;
use crate::auth::{PermissionType, RequestCredentials};
use crate::error::EtcdResult;
use netpipe_store::proto::etcdserverpb::watch_create_request::FilterType;
use netpipe_store::proto::etcdserverpb::watch_request::RequestUnion;
use netpipe_store::proto::etcdserverpb::watch_server::Watch;
use netpipe_store::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

/// The watch id in responses that belong to no single watch (etcd: `clientv3.InvalidWatchID`).
const INVALID_WATCH_ID: i64 = -1;

#[tonic::async_trait]
impl Watch for EtcdServices {
    type WatchStream = WatchResponseStream;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> GrpcResult<WatchResponseStream> {
        let handler = WatchRequestHandler {
            credentials: self.extract_credentials(&request),
            stream: self.watch_dispatcher.register_new_watch_stream(),
            services: self.clone(),
        };
        let shared_stream = Arc::clone(&handler.stream);
        let request_task = tokio::spawn(handler.serve_requests(request.into_inner()));
        let responses = WatchResponseStream::new(
            self.clone(),
            shared_stream,
            Some(request_task.abort_handle()),
        );
        Ok(Response::new(responses))
    }
}

struct WatchRequestHandler {
    services: EtcdServices,
    stream: Arc<SharedWatchStream>,
    credentials: RequestCredentials,
}

impl WatchRequestHandler {
    /// Handles a client's watch requests until the client closes its side of the stream, or a
    /// request fails. As in etcd, the client's watchers keep running after the client has closed
    /// its side.
    async fn serve_requests(self, mut requests: Streaming<WatchRequest>) {
        loop {
            // Stop reading requests from a client that does not read the responses, which would
            // otherwise pile up.
            self.stream.wait_for_queue_space().await;
            let result = match requests.message().await {
                Ok(Some(request)) => self.handle_request(request).await,
                Ok(None) => return,
                Err(status) => Err(reword_too_large_error_like_grpc_go(&status).unwrap_or(status)),
            };
            if let Err(status) = result {
                return self.stream.end_with_error(status);
            }
        }
    }

    async fn handle_request(&self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create_watch(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel_watch(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                let mut state = self.stream.lock_state();
                state.progress_requested = true;
                state.wake();
            }
            None => {}
        }
        Ok(())
    }

    /// Cancels a watch and confirms that to the client. As in etcd, an unknown id is ignored.
    fn cancel_watch(&self, watch_id: i64) {
        let existed = self.stream.cancel_watcher(&self.services.watch_dispatcher, watch_id);
        if !existed {
            return;
        }

        self.send_with_current_header(WatchResponse {
            watch_id,
            canceled: true,
            ..WatchResponse::default()
        });
    }

    /// Creates a watcher, or sends a rejection. An error ends the whole stream.
    async fn create_watch(&self, create: WatchCreateRequest) -> Result<(), Status> {
        if create.start_revision < 0 {
            self.send_create_rejection(EtcdError::Compacted.text().to_owned());
            return Ok(());
        }
        if let Err(error) = self.check_read_permission(&create).await {
            // etcd sends the status in Go's text format here.
            let code = go_grpc_code_name(&error);
            let text = error.text();
            self.send_create_rejection(format!("rpc error: code = {code} desc = {text}"));
            return Ok(());
        }

        let id = create.watch_id;
        let progress_notify = create.progress_notify;
        let Some(spec) = request_to_watch_spec(create) else {
            self.send_create_rejection("mvcc: watcher range is empty".to_owned());
            return Ok(());
        };

        let dispatcher = &self.services.watch_dispatcher;
        let machine = self.services.node.state_machine();
        let created_response = |watch_id, revision| WatchResponse {
            header: self.services.response_header(revision),
            watch_id,
            created: true,
            ..WatchResponse::default()
        };
        let id_or_rejection = self.stream.create_watcher(
            dispatcher,
            machine,
            id,
            spec,
            progress_notify,
            created_response,
        )?;
        if let Err(reason) = id_or_rejection {
            self.send_create_rejection(reason.to_owned());
        }
        Ok(())
    }

    async fn check_read_permission(&self, create: &WatchCreateRequest) -> EtcdResult {
        let auth = self.services.node.state_machine().auth();
        if !auth.enabled() {
            return Ok(());
        }

        let identity = auth.identify_user(&self.credentials).await?;
        let key = normalize_empty_key(&create.key);
        auth.state().check_key_range_permission(
            &identity,
            &key,
            &create.range_end,
            PermissionType::Read,
        )
    }

    fn send_create_rejection(&self, cancel_reason: String) {
        self.send_with_current_header(WatchResponse {
            watch_id: INVALID_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason,
            ..WatchResponse::default()
        });
    }

    fn send_with_current_header(&self, mut response: WatchResponse) {
        // Read the revision before locking the stream: a write locks the state machine first and
        // then the stream, so the opposite order could deadlock.
        let revision = self.services.node.state_machine().revision();
        response.header = self.services.response_header(revision);
        self.stream.lock_state().queue_control_response(response);
    }
}

/// Converts a create request to a `WatchSpec`. Returns `None` if its key range is empty.
fn request_to_watch_spec(create: WatchCreateRequest) -> Option<WatchSpec> {
    let history_range = (normalize_empty_key(&create.key), create.range_end.clone());
    let key_range = WatchedKeyRange::new(create.key, create.range_end)?;
    let has_filter = |kind: FilterType| create.filters.contains(&i32::from(kind));

    Some(WatchSpec {
        key_range: Arc::new(key_range),
        range: history_range,
        no_put: has_filter(FilterType::Noput),
        no_delete: has_filter(FilterType::Nodelete),
        prev_kv: create.prev_kv,
        fragment: create.fragment,
        start_revision: create.start_revision,
    })
}

/// Replaces an empty key with `\0`, the lowest possible key.
fn normalize_empty_key(key: &[u8]) -> Vec<u8> {
    if key.is_empty() { vec![0] } else { key.to_vec() }
}

/// Returns the name that Go's gRPC library uses for the code of an error from
/// `check_read_permission`, which has one of only three codes.
fn go_grpc_code_name(error: &EtcdError) -> &'static str {
    match error.code() {
        tonic::Code::Unauthenticated => "Unauthenticated",
        tonic::Code::InvalidArgument => "InvalidArgument",
        _ => "PermissionDenied",
    }
}
