//! Tests of users and roles, and their shared helpers.

mod checks;
mod commands;
mod tokens;

use super::*;

fn build_identity(state: &AuthState, user: &str) -> UserIdentity {
    UserIdentity { user: user.to_owned(), auth_revision: state.revision() }
}

fn apply_commands(state: &mut AuthState, commands: impl IntoIterator<Item = AuthCommand>) {
    for command in commands {
        state.apply(1, &UserIdentity::internal(), &command).unwrap();
    }
}

fn add_user_command(name: &str) -> AuthCommand {
    AuthCommand::UserAdd { name: name.to_owned(), hash: Some(b"hash".to_vec()) }
}

fn add_role_command(name: &str) -> AuthCommand {
    AuthCommand::RoleAdd { name: name.to_owned() }
}

fn grant_role_command(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserGrantRole { user: user.to_owned(), role: role.to_owned() }
}

fn grant_permission_command(
    role: &str,
    access: PermissionType,
    key: &str,
    range_end: &str,
) -> AuthCommand {
    AuthCommand::RoleGrantPermission {
        role: role.to_owned(),
        permission: Permission { access, key: key.into(), range_end: range_end.into() },
    }
}

/// Returns a state with authentication on, and the users root and alice. Alice may read `[a, c)`,
/// write `[b, d)`, and read and write `k`.
fn sample_enabled_state() -> AuthState {
    let mut state = AuthState::default();
    apply_commands(
        &mut state,
        [
            add_user_command("root"),
            grant_role_command("root", "root"),
            add_user_command("alice"),
            add_role_command("reader"),
            add_role_command("writer"),
            grant_permission_command("reader", PermissionType::Read, "a", "c"),
            grant_permission_command("writer", PermissionType::Write, "b", "d"),
            grant_permission_command("writer", PermissionType::ReadWrite, "k", ""),
            grant_role_command("alice", "reader"),
            grant_role_command("alice", "writer"),
            AuthCommand::Enable,
        ],
    );
    state
}
