//! Tests of the commands that change users and roles, and of their rows.

use super::*;

#[test]
fn only_root_with_the_role_turns_it_on() {
    let mut state = AuthState::default();
    let anonymous = UserIdentity::anonymous();
    let enable = |state: &mut AuthState| state.apply(1, &anonymous, &AuthCommand::Enable);

    assert_eq!(enable(&mut state), Err(EtcdError::RootUserNotExist));
    apply_commands(&mut state, [add_user_command("root")]);
    assert_eq!(enable(&mut state), Err(EtcdError::RootRoleNotExist));
    apply_commands(&mut state, [grant_role_command("root", "root")]);

    // Enabling writes the settings row, and keeps the auth revision.
    let revision = state.revision();
    assert_eq!(enable(&mut state).unwrap().rows.len(), 1);
    assert_eq!(state.revision(), revision);

    let disable = AuthCommand::Disable;
    assert_eq!(state.apply(2, &anonymous, &disable), Err(EtcdError::UserEmpty));
    let root = build_identity(&state, "root");
    state.apply(2, &root, &disable).unwrap();
    assert_eq!((state.enabled(), state.revision()), (false, revision + 1));
}

/// Returns commands that fail on `sample_enabled_state` even for an administrator, each with its
/// expected error.
fn invalid_command_cases() -> Vec<(AuthCommand, EtcdError)> {
    let name = |name: &str| name.to_owned();
    vec![
        (add_user_command(""), EtcdError::UserEmpty),
        (add_user_command("alice"), EtcdError::UserAlreadyExists),
        (add_role_command(""), EtcdError::RoleEmpty),
        (add_role_command("reader"), EtcdError::RoleAlreadyExists),
        (grant_role_command("bob", "none"), EtcdError::UserNotFound),
        (grant_role_command("alice", "none"), EtcdError::RoleNotFound),
        (grant_permission_command("none", PermissionType::Read, "a", ""), EtcdError::RoleNotFound),
        (
            grant_permission_command("reader", PermissionType::Read, "b", "a"),
            EtcdError::InvalidAuthMgmt,
        ),
        (
            grant_permission_command("reader", PermissionType::Read, "", ""),
            EtcdError::InvalidAuthMgmt,
        ),
        (AuthCommand::UserDelete { name: name("root") }, EtcdError::InvalidAuthMgmt),
        (AuthCommand::UserDelete { name: name("bob") }, EtcdError::UserNotFound),
        (AuthCommand::RoleDelete { name: name("root") }, EtcdError::InvalidAuthMgmt),
        (AuthCommand::RoleDelete { name: name("none") }, EtcdError::RoleNotFound),
        (
            AuthCommand::UserRevokeRole { user: name("root"), role: name("root") },
            EtcdError::InvalidAuthMgmt,
        ),
        (
            AuthCommand::UserRevokeRole { user: name("alice"), role: name("root") },
            EtcdError::RoleNotGranted,
        ),
        (
            AuthCommand::UserChangePassword { name: name("bob"), hash: Vec::new() },
            EtcdError::UserNotFound,
        ),
        (
            AuthCommand::RoleRevokePermission {
                role: name("reader"),
                key: b"a".to_vec(),
                range_end: Vec::new(),
            },
            EtcdError::PermissionNotGranted,
        ),
        (AuthCommand::Authenticate { user: name("bob"), prefix: name("x") }, EtcdError::AuthFailed),
    ]
}

#[test]
fn a_refused_command_changes_nothing() {
    let mut state = sample_enabled_state();
    let before = state.to_rows();
    let alice = build_identity(&state, "alice");
    let root = build_identity(&state, "root");

    let result = state.apply(1, &alice, &add_user_command("bob"));
    assert_eq!(result, Err(EtcdError::PermissionDenied));
    for (command, error) in invalid_command_cases() {
        assert_eq!(state.apply(1, &root, &command), Err(error), "{command:?}");
    }

    // Repeating a grant or enabling authentication again succeeds and changes nothing.
    for command in [grant_role_command("alice", "reader"), AuthCommand::Enable] {
        assert_eq!(
            state.apply(1, &root, &command),
            Ok(AuthCommandEffects::default()),
            "{command:?}"
        );
    }

    assert_eq!(state.to_rows(), before);
}

#[test]
fn the_rows_are_the_state() {
    let mut stored_rows = std::collections::BTreeMap::new();
    let mut state = AuthState::default();
    assert_eq!(AuthState::from_rows::<&[u8], &[u8]>([]).unwrap(), state);

    let no_password = AuthCommand::UserAdd { name: "bob".to_owned(), hash: None };
    let delete = |name: &str| AuthCommand::UserDelete { name: name.to_owned() };

    for command in [
        add_user_command("root"),
        grant_role_command("root", "root"),
        add_user_command("alice"),
        no_password,
        add_role_command("r"),
        grant_permission_command("r", PermissionType::Read, "a", "b"),
        grant_permission_command("r", PermissionType::Write, "a", "\0"),
        grant_role_command("alice", "r"),
        grant_role_command("bob", "r"),
        AuthCommand::Enable,
        delete("alice"),
        AuthCommand::RoleDelete { name: "r".to_owned() },
    ] {
        let result = state.apply(1, &UserIdentity::internal(), &command).unwrap();
        for (key, value) in result.rows {
            match value {
                Some(value) => stored_rows.insert(key, value),
                None => stored_rows.remove(&key),
            };
        }

        // The rows written command by command must equal a snapshot's rows, and load back into an
        // equal state.
        assert_eq!(
            state.to_rows(),
            stored_rows.clone().into_iter().collect::<Vec<_>>(),
            "{command:?}"
        );
        assert_eq!(AuthState::from_rows(&stored_rows).unwrap(), state, "{command:?}");
    }

    for (key, value) in [(&b"user/x"[..], &b"\xff"[..]), (b"settings", b""), (b"other", b"")] {
        assert!(AuthState::from_rows([(key, value)]).is_err(), "{key:?}");
    }
}
