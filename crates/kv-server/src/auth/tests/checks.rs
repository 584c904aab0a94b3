//! Tests of permissions.

use super::*;
use crate::StateMachineOperation;
use netpipe_store::{Compare, DeleteRequest, Op, PutRequest, Txn};

fn empty_lease_keys(_: i64) -> EtcdResult<Vec<Vec<u8>>> {
    Ok(Vec::new())
}

#[test]
fn everything_is_allowed_while_authentication_is_off() {
    let state = AuthState::default();
    let anonymous = UserIdentity::anonymous();

    assert_eq!(state.check_admin(&anonymous), Ok(()));
    assert_eq!(state.check_authenticated(&anonymous), Ok(()));
    assert_eq!(
        state.check_key_range_permission(&anonymous, b"a", b"", PermissionType::ReadWrite),
        Ok(())
    );
    assert_eq!(state.user_list(&anonymous), Ok(Vec::new()));
}

#[test]
fn a_range_needs_the_right_for_all_of_it() {
    use PermissionType::{Read, Write};
    let state = sample_enabled_state();
    let alice = build_identity(&state, "alice");
    let denied = Err(EtcdError::PermissionDenied);

    for (key, end, access, allowed) in [
        ("a", "", Read, true),
        ("a", "", Write, false),
        ("a", "c", Read, true),
        ("a", "c\0", Read, false),
        ("b", "c", Read, true),
        ("b", "c", Write, true),
        ("b", "d", Write, true),
        ("b", "d", Read, false),
        ("a", "d", Write, false),
        ("a", "\0", Read, false),
        ("\0", "\0", Read, false),
        ("k", "", Read, true),
        ("k", "", Write, true),
        ("k", "k\0", Read, true),
        ("k", "l", Read, false),
        ("k\0", "", Read, false),
        ("z", "", Read, false),
    ] {
        let result =
            state.check_key_range_permission(&alice, key.as_bytes(), end.as_bytes(), access);
        let expected = if allowed { Ok(()) } else { denied.clone() };
        assert_eq!(result, expected, "{key:?} {end:?} {access:?}");
    }

    let root = build_identity(&state, "root");
    assert_eq!(
        state.check_key_range_permission(&root, b"\0", b"\0", PermissionType::ReadWrite),
        Ok(())
    );

    let bob = build_identity(&state, "bob");
    assert_eq!(state.check_key_range_permission(&bob, b"a", b"", Read), denied);

    let anonymous = UserIdentity::anonymous();
    assert_eq!(
        state.check_key_range_permission(&anonymous, b"a", b"", Read),
        Err(EtcdError::UserEmpty)
    );
    assert_eq!(
        state.check_key_range_permission(&UserIdentity::internal(), b"a", b"", Write),
        Ok(())
    );
}

#[test]
fn rights_are_as_of_the_moment_they_are_used() {
    let mut state = sample_enabled_state();
    let alice = build_identity(&state, "alice");
    let read = |state: &AuthState, identity| {
        state.check_key_range_permission(identity, b"a", b"", PermissionType::Read)
    };
    assert_eq!(read(&state, &alice), Ok(()));

    // Adding a user increments the auth revision, so an identity from before is rejected.
    apply_commands(&mut state, [add_user_command("bob")]);
    assert_eq!(read(&state, &alice), Err(EtcdError::AuthOldRevision));
    assert_eq!(state.check_auth_revision(&alice), Err(EtcdError::AuthOldRevision));
    let alice = build_identity(&state, "alice");
    assert_eq!(read(&state, &alice), Ok(()));

    let revoke = AuthCommand::RoleRevokePermission {
        role: "reader".to_owned(),
        key: b"a".to_vec(),
        range_end: b"c".to_vec(),
    };
    apply_commands(&mut state, [revoke]);
    assert_eq!(read(&state, &build_identity(&state, "alice")), Err(EtcdError::PermissionDenied));

    let narrow = grant_permission_command("writer", PermissionType::Read, "k", "");
    apply_commands(&mut state, [narrow]);
    let alice = build_identity(&state, "alice");
    let write = state.check_key_range_permission(&alice, b"k", b"", PermissionType::Write);
    assert_eq!(write, Err(EtcdError::PermissionDenied));

    let delete_role = AuthCommand::RoleDelete { name: "writer".to_owned() };
    apply_commands(&mut state, [delete_role]);
    let alice = build_identity(&state, "alice");
    assert_eq!(state.user_get(&alice, "alice"), Ok(vec!["reader".to_owned()]));
    let read = state.check_key_range_permission(&alice, b"k", b"", PermissionType::Read);
    assert_eq!(read, Err(EtcdError::PermissionDenied));
}

#[test]
fn a_transaction_needs_the_rights_of_both_branches() {
    let state = sample_enabled_state();
    let alice = build_identity(&state, "alice");
    let check = |txn: &Txn| state.check_txn(&alice, txn, &empty_lease_keys);
    let denied = Err(EtcdError::PermissionDenied);

    // Compares need read access.
    assert_eq!(check(&Txn::when([Compare::key_exists("a")]).then([Op::put("b", "")])), Ok(()));
    assert_eq!(check(&Txn::when([Compare::key_exists("c")])), denied);
    assert_eq!(check(&Txn::when([Compare::key_exists("a").with_range_end("d")])), denied);

    // The operations of both branches are checked.
    assert_eq!(check(&Txn::unconditional([Op::put("a", "")])), denied);
    assert_eq!(check(&Txn::default().otherwise([Op::put("a", "")])), denied);
    assert_eq!(check(&Txn::unconditional([Op::get("c")])), denied);

    // A delete needs write access to its whole range.
    assert_eq!(check(&Txn::unconditional([Op::delete_range("b", "d")])), Ok(()));
    assert_eq!(check(&Txn::unconditional([Op::delete_range("b", "e")])), denied);

    // Nested transactions are checked too.
    let nested = Txn::unconditional([Op::Txn(Txn::unconditional([Op::get("a"), Op::get("z")]))]);
    assert_eq!(check(&nested), denied);

    // With `prev_kv`, a put also needs read access.
    let put = PutRequest { key: b"c".to_vec(), prev_kv: true, ..PutRequest::default() };
    assert_eq!(check(&Txn::unconditional([Op::Put(put)])), denied);

    let delete = DeleteRequest { key: b"c".to_vec(), prev_kv: true, ..DeleteRequest::default() };
    assert_eq!(check(&Txn::unconditional([Op::DeleteRange(delete.clone())])), denied);

    let without_prev_kv = DeleteRequest { prev_kv: false, ..delete };
    assert_eq!(check(&Txn::unconditional([Op::DeleteRange(without_prev_kv)])), Ok(()));
}

#[test]
fn a_lease_is_for_those_who_may_write_its_keys() {
    let state = sample_enabled_state();
    let alice = build_identity(&state, "alice");
    let root = build_identity(&state, "root");
    // Alice may write all keys of lease 1, but not the key `z` of lease 2. Lease 3 has no keys.
    let leases = |id| {
        Ok(match id {
            1 => vec![b"b".to_vec(), b"k".to_vec()],
            2 => vec![b"b".to_vec(), b"z".to_vec()],
            _ => Vec::new(),
        })
    };
    let denied = Err(EtcdError::PermissionDenied);
    let attach = |lease| {
        StateMachineOperation::Txn(Txn::unconditional([Op::put_op_with_lease("b", "", lease)]))
    };
    let revoke = StateMachineOperation::LeaseRevoke;

    for (change, allowed) in [
        (attach(1), true),
        (attach(2), false),
        (attach(3), true),
        (revoke(1), true),
        (revoke(2), false),
        (revoke(3), true),
    ] {
        let expected = if allowed { Ok(()) } else { denied.clone() };
        assert_eq!(
            state.check_state_change_permission(&alice, &change, &leases),
            expected,
            "{change:?}"
        );
        assert_eq!(
            state.check_state_change_permission(&root, &change, &leases),
            Ok(()),
            "{change:?}"
        );
    }

    // An anonymous client is refused even where no key is affected.
    let anonymous = UserIdentity::anonymous();
    for change in [
        revoke(3),
        StateMachineOperation::LeaseGrant { id: 7, ttl: 9 },
        StateMachineOperation::Compact(2),
    ] {
        let result = state.check_state_change_permission(&anonymous, &change, &leases);
        assert_eq!(result, Err(EtcdError::UserEmpty), "{change:?}");
        let internal = UserIdentity::internal();
        assert_eq!(
            state.check_state_change_permission(&internal, &change, &leases),
            Ok(()),
            "{change:?}"
        );
    }

    let compact =
        state.check_state_change_permission(&alice, &StateMachineOperation::Compact(2), &leases);
    assert_eq!(compact, denied);
    let read_result = state.check_lease_read(&alice, &[b"a".to_vec(), b"c".to_vec()]);
    assert_eq!(read_result, denied);
}

#[test]
fn users_may_look_at_themselves() {
    let state = sample_enabled_state();
    let alice = build_identity(&state, "alice");
    let root = build_identity(&state, "root");
    let denied = EtcdError::PermissionDenied;

    assert!(state.user_get(&alice, "alice").is_ok());
    assert_eq!(state.user_get(&alice, "root"), Err(denied.clone()));
    assert!(state.role_get(&alice, "reader").is_ok());
    assert_eq!(state.role_get(&alice, "root"), Err(denied.clone()));

    assert_eq!(state.user_list(&alice), Err(denied.clone()));
    assert_eq!(state.role_list(&alice), Err(denied));

    assert_eq!(state.user_get(&root, "bob"), Err(EtcdError::UserNotFound));
    assert_eq!(state.role_get(&root, "none"), Err(EtcdError::RoleNotFound));
    assert_eq!(state.user_list(&root).unwrap(), ["alice", "root"]);
    assert_eq!(state.role_list(&root).unwrap(), ["reader", "writer"]);
}
