//! etcd's gRPC service `Auth`, behind commands such as `netpipe kv auth enable`.
//!
//! A change goes through Raft, and its sender's permission is checked when it is applied. Passwords
//! are hashed beforehand, so that they never enter the log. A query is answered locally, after a
//! linearizable read.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tonic::{Request, Response, Status};

use super::{EtcdServices, GrpcResult};
use crate::auth::{
    AuthState, Permission, RequestCredentials, generate_random_token_prefix, no_password_user_error,
};
use crate::error::EtcdResult;
use crate::tls::ConnectionPeer;
use crate::{
    ApplyOutcome, ApplyResponse, AuthCommand, AuthStore, EtcdError, RaftCommand,
    StateMachineOperation, UserIdentity,
};
use netpipe_store::proto::etcdserverpb as pb;

/// The maximum number of times that `Authenticate` checks a password, if users or roles keep
/// changing meanwhile.
const MAX_AUTHENTICATE_ATTEMPTS: usize = 16;

impl EtcdServices {
    pub(super) async fn identify_user<T>(&self, request: &Request<T>) -> EtcdResult<UserIdentity> {
        if !self.auth().enabled() {
            return Ok(UserIdentity::anonymous());
        }
        self.auth().identify_user(&self.extract_credentials(request)).await
    }

    /// Collects what a request offers as proof of identity, without checking it: its metadata, and
    /// the common name in the client's certificate.
    pub(super) fn extract_credentials<T>(&self, request: &Request<T>) -> RequestCredentials {
        let connection_info = request.extensions().get::<ConnectionPeer>();
        let common_name =
            connection_info.and_then(|connection_info| connection_info.common_name.as_deref());
        RequestCredentials::new(request.metadata(), common_name)
    }

    pub(super) fn auth(&self) -> &AuthStore {
        self.node.state_machine().auth()
    }

    async fn propose_auth_command<T: prost::Message>(
        &self,
        request: &Request<T>,
        command: AuthCommand,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        self.check_request_size(request.get_ref().encoded_len())?;
        let identity = self.identify_user(request).await?;

        let ApplyOutcome { revision, result } = self
            .node
            .propose(RaftCommand { identity, change: StateMachineOperation::Auth(command).into() })
            .await?;
        let header = self.response_header(revision);
        // The command went through Raft, but applying it may have failed, as for a user that does
        // not exist.
        result?;
        Ok(header)
    }

    /// Runs `read` on the users and roles, after a linearizable read. Returns the response header
    /// and the result.
    async fn read_auth_state<T, R>(
        &self,
        request: &Request<T>,
        read: impl FnOnce(&AuthState, &UserIdentity) -> EtcdResult<R>,
    ) -> Result<(Option<pb::ResponseHeader>, R), Status> {
        let identity = self.identify_user(request).await?;
        let state_machine = self.node.wait_for_linearizable_state().await?;
        let result = read(&state_machine.auth().state(), &identity)?;
        let revision =
            state_machine.with_reader(|reader| Ok(reader.revision())).map_err(EtcdError::from)?;
        Ok((self.response_header(revision), result))
    }

    /// Fails unless the request's user is an administrator, judged after a linearizable read.
    /// Handlers call this before they do costly work or report an invalid argument.
    async fn require_admin_linearized<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.read_auth_state(request, |state, identity| state.check_admin(identity)).await.map(drop)
    }

    /// Hashes a password, after checking that the user is an administrator, so that other users
    /// cannot cause bcrypt work.
    async fn require_admin_then_hash_password<T>(
        &self,
        request: &Request<T>,
        password: String,
    ) -> Result<Vec<u8>, Status> {
        self.require_admin_linearized(request).await?;
        Ok(self.auth().hash_password(password).await?)
    }

    /// Checks the password, and replicates a simple token through the log. Retries if users or
    /// roles changed in between, because the password may have changed too.
    async fn issue_simple_token(
        &self,
        name: String,
        password: String,
    ) -> GrpcResult<pb::AuthenticateResponse> {
        for _ in 0..MAX_AUTHENTICATE_ATTEMPTS {
            let auth_revision = self.auth().check_password(&name, password.clone()).await?;

            // The command is proposed with the server's own identity, because the client has no
            // token yet.
            let prefix = generate_random_token_prefix().map_err(EtcdError::from)?;
            let user = name.clone();
            let change = StateMachineOperation::Auth(AuthCommand::Authenticate { user, prefix });
            let outcome = self.node.propose(RaftCommand::with_internal_identity(change)).await?;
            let ApplyResponse::Token(token) = outcome.result? else {
                return Err(EtcdError::internal("no token was assigned").into());
            };

            // Hand out the token only if no user or role has changed since the password was
            // checked. Otherwise the loop checks the password again.
            if self.auth().state().revision() == auth_revision {
                return Ok(Response::new(pb::AuthenticateResponse {
                    header: self.response_header(outcome.revision),
                    token,
                }));
            }
        }
        Err(EtcdError::AuthOldRevision.into())
    }
}

#[tonic::async_trait]
impl pb::auth_server::Auth for EtcdServices {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> GrpcResult<pb::AuthEnableResponse> {
        let header = self.propose_auth_command(&request, AuthCommand::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> GrpcResult<pb::AuthDisableResponse> {
        let header = self.propose_auth_command(&request, AuthCommand::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> GrpcResult<pb::AuthStatusResponse> {
        let (header, status) = self
            .read_auth_state(&request, |state, identity| {
                state.check_admin(identity)?;
                Ok(pb::AuthStatusResponse {
                    header: None,
                    enabled: state.enabled(),
                    auth_revision: state.revision(),
                })
            })
            .await?;
        Ok(Response::new(pb::AuthStatusResponse { header, ..status }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> GrpcResult<pb::AuthenticateResponse> {
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        // Catch up first, so that a password that was just changed at another member is in force
        // here.
        let state_machine = self.node.wait_for_linearizable_state().await?;

        let Some(signer) = self.auth().signer() else {
            return self.issue_simple_token(name, password).await;
        };

        // A JWT is stored nowhere, so Raft is not involved. It carries the auth revision at which
        // the password was checked.
        let auth_revision = self.auth().check_password(&name, password).await?;
        let token = signer.sign(&name, auth_revision)?;
        let revision = state_machine.with_reader(|reader| Ok(reader.revision()));
        Ok(Response::new(pb::AuthenticateResponse {
            header: self.response_header(revision.map_err(EtcdError::from)?),
            token,
        }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> GrpcResult<pb::AuthUserAddResponse> {
        let message = request.get_ref().clone();
        // A user without a password has no hash, and authenticates with a certificate.
        let hash = match message.options {
            Some(options) if options.no_password => None,
            _ => Some(self.require_admin_then_hash_password(&request, message.password).await?),
        };

        let name = message.name;
        let command = AuthCommand::UserAdd { name, hash };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> GrpcResult<pb::AuthUserDeleteResponse> {
        let pb::AuthUserDeleteRequest { name } = request.get_ref().clone();
        let command = AuthCommand::UserDelete { name };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> GrpcResult<pb::AuthUserGrantRoleResponse> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let command = AuthCommand::UserGrantRole { user, role };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> GrpcResult<pb::AuthUserRevokeRoleResponse> {
        let pb::AuthUserRevokeRoleRequest { name, role } = request.get_ref().clone();
        let command = AuthCommand::UserRevokeRole { user: name, role };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> GrpcResult<pb::AuthUserGetResponse> {
        let name = &request.get_ref().name;
        let (header, roles) = self
            .read_auth_state(&request, |state, identity| state.user_get(identity, name))
            .await?;
        Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> GrpcResult<pb::AuthUserListResponse> {
        let (header, users) =
            self.read_auth_state(&request, |state, identity| state.user_list(identity)).await?;
        Ok(Response::new(pb::AuthUserListResponse { header, users }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> GrpcResult<pb::AuthUserChangePasswordResponse> {
        let message = request.get_ref().clone();
        let hash = if message.password.is_empty() {
            self.require_admin_linearized(&request).await?;
            // As in etcd, use the client's precomputed hash, and report invalid Base64 with the
            // error for a user without a password. If the hash is empty too, no password will match.
            BASE64.decode(message.hashed_password).map_err(|_| no_password_user_error())?
        } else {
            self.require_admin_then_hash_password(&request, message.password).await?
        };

        let name = message.name;
        let command = AuthCommand::UserChangePassword { name, hash };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> GrpcResult<pb::AuthRoleAddResponse> {
        let pb::AuthRoleAddRequest { name } = request.get_ref().clone();
        let command = AuthCommand::RoleAdd { name };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> GrpcResult<pb::AuthRoleDeleteResponse> {
        let pb::AuthRoleDeleteRequest { role } = request.get_ref().clone();
        let command = AuthCommand::RoleDelete { name: role };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> GrpcResult<pb::AuthRoleGetResponse> {
        let name = &request.get_ref().role;
        let (header, permissions) = self
            .read_auth_state(&request, |state, identity| state.role_get(identity, name))
            .await?;
        let perm = permissions.into_iter().map(Into::into).collect();
        Ok(Response::new(pb::AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> GrpcResult<pb::AuthRoleListResponse> {
        let (header, roles) =
            self.read_auth_state(&request, |state, identity| state.role_list(identity)).await?;
        Ok(Response::new(pb::AuthRoleListResponse { header, roles }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> GrpcResult<pb::AuthRoleGrantPermissionResponse> {
        let message = request.get_ref().clone();
        // An invalid request never reaches the state machine. Check the user here, so that a
        // non-administrator gets a permission error instead.
        let Some(permission) = message.perm else {
            self.require_admin_linearized(&request).await?;
            return Err(EtcdError::PermissionNotGiven.into());
        };
        let Ok(permission) = Permission::try_from(permission) else {
            self.require_admin_linearized(&request).await?;
            return Err(EtcdError::InvalidAuthMgmt.into());
        };

        let role = message.name;
        let command = AuthCommand::RoleGrantPermission { role, permission };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> GrpcResult<pb::AuthRoleRevokePermissionResponse> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } =
            request.get_ref().clone();
        let command = AuthCommand::RoleRevokePermission { role, key, range_end };
        let header = self.propose_auth_command(&request, command).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}
