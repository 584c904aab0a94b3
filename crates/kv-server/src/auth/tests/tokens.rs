//! Tests of authentication: tokens, certificates, passwords.

use std::time::Duration;

use super::*;

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(work)
}

fn build_credentials(token: Option<&str>, name: Option<&str>) -> RequestCredentials {
    RequestCredentials {
        token: token.map(str::to_owned),
        common_name: name.map(str::to_owned),
    }
}

fn authenticate(auth: &AuthStore, index: u64, user: &str) -> Option<String> {
    let command = AuthCommand::Authenticate {
        user: user.to_owned(),
        prefix: "abc".to_owned(),
    };
    auth.apply(index, &UserIdentity::internal(), &command)
        .unwrap()
        .token
}

#[test]
fn a_token_is_its_owner_until_the_owner_changes() {
    let auth = AuthStore::new(&MemberAuthConfig::default(), sample_enabled_state());
    let token = authenticate(&auth, 7, "alice");
    assert_eq!(token.as_deref(), Some("abc.7"));
    auth.set_applied_index(7);
    let ask = build_credentials(token.as_deref(), None);
    let alice = block_on(auth.identify_user(&ask)).unwrap();
    assert_eq!(alice, build_identity(&auth.state(), "alice"));
    let change = AuthCommand::UserChangePassword {
        name: "alice".to_owned(),
        hash: b"other".to_vec(),
    };
    auth.apply(8, &UserIdentity::internal(), &change).unwrap();
    auth.set_applied_index(8);
    assert_eq!(
        block_on(auth.identify_user(&ask)),
        Err(EtcdError::InvalidAuthToken)
    );
    // Off and on again: nobody is known any more.
    let token = authenticate(&auth, 9, "alice");
    let ask = build_credentials(token.as_deref(), None);
    assert_eq!(block_on(auth.identify_user(&ask)).unwrap().user, "alice");
    auth.apply(10, &UserIdentity::internal(), &AuthCommand::Disable)
        .unwrap();
    assert!(block_on(auth.identify_user(&ask)).unwrap().is_anonymous());
    auth.apply(11, &UserIdentity::internal(), &AuthCommand::Enable)
        .unwrap();
    auth.set_applied_index(11);
    assert_eq!(
        block_on(auth.identify_user(&ask)),
        Err(EtcdError::InvalidAuthToken)
    );
}

#[test]
fn a_token_that_others_know_is_waited_for() {
    let mut auth = AuthStore::new(&MemberAuthConfig::default(), sample_enabled_state());
    auth.token_wait = Duration::from_millis(50);
    block_on(async {
        let ask = build_credentials(Some("abc.7"), None);
        let catching_up = async {
            authenticate(&auth, 7, "alice");
            auth.set_applied_index(7);
        };
        let (found, ()) = tokio::join!(auth.identify_user(&ask), catching_up);
        assert_eq!(found.unwrap().user, "alice");
    });
    // But not forever, and not at all if its time is over.
    for (token, waits) in [("abc.99", true), ("abc.5", false), ("abc", false)] {
        let start = Instant::now();
        let found = block_on(auth.identify_user(&build_credentials(Some(token), None)));
        assert_eq!(found, Err(EtcdError::InvalidAuthToken), "{token}");
        assert_eq!(start.elapsed() >= auth.token_wait, waits, "{token}");
    }
}

#[test]
fn a_certificate_names_the_user_where_it_counts() {
    let options = MemberAuthConfig {
        client_cert_auth: true,
        ..MemberAuthConfig::default()
    };
    let auth = AuthStore::new(&options, sample_enabled_state());
    let named = build_credentials(None, Some("alice"));
    assert_eq!(
        block_on(auth.identify_user(&named)).unwrap(),
        build_identity(&auth.state(), "alice")
    );
    authenticate(&auth, 7, "root");
    let both = build_credentials(Some("abc.7"), Some("alice"));
    assert_eq!(block_on(auth.identify_user(&both)).unwrap().user, "root");
    let does_not_count = AuthStore::new(&MemberAuthConfig::default(), sample_enabled_state());
    assert!(
        block_on(does_not_count.identify_user(&named))
            .unwrap()
            .is_anonymous()
    );
}

#[test]
fn a_snapshot_keeps_tokens_and_takes_users_over() {
    let auth = AuthStore::new(&MemberAuthConfig::default(), sample_enabled_state());
    authenticate(&auth, 7, "alice");
    let mut state = sample_enabled_state();
    apply_commands(&mut state, [add_user_command("carol")]);
    auth.replace_state(state);
    let alice = block_on(auth.identify_user(&build_credentials(Some("abc.7"), None))).unwrap();
    assert_eq!(alice, build_identity(&auth.state(), "alice"));
    assert!(
        auth.state()
            .user_get(&UserIdentity::internal(), "carol")
            .is_ok()
    );
    auth.replace_state(AuthState::default());
    assert!(!auth.enabled());
}

#[test]
fn passwords_are_checked_as_of_a_revision() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let options = MemberAuthConfig {
        bcrypt_cost: 4,
        ..MemberAuthConfig::default()
    };
    let auth = AuthStore::new(&options, AuthState::default());
    let check = |name: &str, password: &str| {
        runtime.block_on(auth.check_password(name, password.to_owned()))
    };
    assert_eq!(check("alice", "secret"), Err(EtcdError::AuthNotEnabled));
    auth.replace_state(sample_enabled_state());
    let hash = runtime
        .block_on(auth.hash_password("secret".to_owned()))
        .unwrap();
    let add = |name: &str, hash| AuthCommand::UserAdd {
        name: name.to_owned(),
        hash,
    };
    for command in [add("dave", Some(hash)), add("cert", None)] {
        auth.apply(1, &UserIdentity::internal(), &command).unwrap();
    }
    assert_eq!(check("dave", "secret"), Ok(auth.state().revision()));
    assert_eq!(check("dave", "Secret"), Err(EtcdError::AuthFailed));
    assert_eq!(check("nobody", "secret"), Err(EtcdError::AuthFailed));
    assert_eq!(check("cert", ""), Err(no_password_user_error()));
}
