//! Tests of the commands that change users and roles, and of their rows.

use super::*;

#[test]
fn only_root_with_the_role_turns_it_on() {
    let mut state = AuthState::default();
    let nobody = UserIdentity::anonymous();
    let enable = |state: &mut AuthState| state.apply(1, &nobody, &AuthCommand::Enable);
    assert_eq!(enable(&mut state), Err(EtcdError::RootUserNotExist));
    apply_commands(&mut state, [add_user_command("root")]);
    assert_eq!(enable(&mut state), Err(EtcdError::RootRoleNotExist));
    apply_commands(&mut state, [grant_role_command("root", "root")]);
    let revision = state.revision();
    assert_eq!(enable(&mut state).unwrap().rows.len(), 1);
    assert_eq!(state.revision(), revision);
    // And nobody else turns it off.
    let off = AuthCommand::Disable;
    assert_eq!(state.apply(2, &nobody, &off), Err(EtcdError::UserEmpty));
    let root = build_identity(&state, "root");
    state.apply(2, &root, &off).unwrap();
    assert_eq!((state.enabled(), state.revision()), (false, revision + 1));
}

/// Commands that an administrator is refused, and the reasons.
fn invalid_command_cases() -> Vec<(AuthCommand, EtcdError)> {
    let name = |name: &str| name.to_owned();
    vec![
        (add_user_command(""), EtcdError::UserEmpty),
        (add_user_command("alice"), EtcdError::UserAlreadyExists),
        (add_role_command(""), EtcdError::RoleEmpty),
        (add_role_command("reader"), EtcdError::RoleAlreadyExists),
        (grant_role_command("bob", "none"), EtcdError::UserNotFound),
        (grant_role_command("alice", "none"), EtcdError::RoleNotFound),
        (
            grant_permission_command("none", PermissionType::Read, "a", ""),
            EtcdError::RoleNotFound,
        ),
        (
            grant_permission_command("reader", PermissionType::Read, "b", "a"),
            EtcdError::InvalidAuthMgmt,
        ),
        (
            grant_permission_command("reader", PermissionType::Read, "", ""),
            EtcdError::InvalidAuthMgmt,
        ),
        (
            AuthCommand::UserDelete { name: name("root") },
            EtcdError::InvalidAuthMgmt,
        ),
        (
            AuthCommand::UserDelete { name: name("bob") },
            EtcdError::UserNotFound,
        ),
        (
            AuthCommand::RoleDelete { name: name("root") },
            EtcdError::InvalidAuthMgmt,
        ),
        (
            AuthCommand::RoleDelete { name: name("none") },
            EtcdError::RoleNotFound,
        ),
        (
            AuthCommand::UserRevokeRole {
                user: name("root"),
                role: name("root"),
            },
            EtcdError::InvalidAuthMgmt,
        ),
        (
            AuthCommand::UserRevokeRole {
                user: name("alice"),
                role: name("root"),
            },
            EtcdError::RoleNotGranted,
        ),
        (
            AuthCommand::UserChangePassword {
                name: name("bob"),
                hash: Vec::new(),
            },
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
        (
            AuthCommand::Authenticate {
                user: name("bob"),
                prefix: name("x"),
            },
            EtcdError::AuthFailed,
        ),
    ]
}

#[test]
fn a_refused_command_changes_nothing() {
    let mut state = sample_enabled_state();
    let before = state.to_rows();
    let alice = build_identity(&state, "alice");
    let root = build_identity(&state, "root");
    let add = state.apply(1, &alice, &add_user_command("bob"));
    assert_eq!(add, Err(EtcdError::PermissionDenied));
    for (command, refusal) in invalid_command_cases() {
        assert_eq!(state.apply(1, &root, &command), Err(refusal), "{command:?}");
    }
    // An existing object is not an error, and not a change.
    for command in [grant_role_command("alice", "reader"), AuthCommand::Enable] {
        assert_eq!(
            state.apply(1, &root, &command),
            Ok(IssuedTokenAndAuthRowUpdates::default()),
            "{command:?}"
        );
    }
    assert_eq!(state.to_rows(), before);
}

#[test]
fn the_rows_are_the_state() {
    let mut stored = std::collections::BTreeMap::new();
    let mut state = AuthState::default();
    assert_eq!(AuthState::from_rows::<&[u8], &[u8]>([]).unwrap(), state);
    let no_password = AuthCommand::UserAdd {
        name: "bob".to_owned(),
        hash: None,
    };
    let delete = |name: &str| AuthCommand::UserDelete {
        name: name.to_owned(),
    };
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
        AuthCommand::RoleDelete {
            name: "r".to_owned(),
        },
    ] {
        let applied = state.apply(1, &UserIdentity::internal(), &command).unwrap();
        for (key, value) in applied.rows {
            match value {
                Some(value) => stored.insert(key, value),
                None => stored.remove(&key),
            };
        }
        // The rows of the single commands are those of a snapshot, and both are read back.
        assert_eq!(
            state.to_rows(),
            stored.clone().into_iter().collect::<Vec<_>>(),
            "{command:?}"
        );
        assert_eq!(AuthState::from_rows(&stored).unwrap(), state, "{command:?}");
    }
    for (key, value) in [
        (&b"user/x"[..], &b"\xff"[..]),
        (b"settings", b""),
        (b"other", b""),
    ] {
        assert!(AuthState::from_rows([(key, value)]).is_err(), "{key:?}");
    }
}
