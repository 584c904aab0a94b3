//! Tests of authentication: tokens, certificates, passwords.

use std::time::Duration;

use super::*;

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(work)
}

fn build_credentials(token: Option<&str>, name: Option<&str>) -> RequestCredentials {
    RequestCredentials { token: token.map(str::to_owned), common_name: name.map(str::to_owned) }
}

/// Applies an `Authenticate` command at the log index `index`, and returns the token `abc.INDEX`.
fn authenticate(auth: &AuthStore, index: u64, user: &str) -> Option<String> {
    let command = AuthCommand::Authenticate { user: user.to_owned(), prefix: "abc".to_owned() };
    auth.apply(index, &UserIdentity::internal(), &command).unwrap().token
}

#[test]
fn a_token_is_its_owner_until_the_owner_changes() {
    let auth = AuthStore::new(&MemberAuthConfig::default(), sample_enabled_state());
    let token = authenticate(&auth, 7, "alice");
    assert_eq!(token.as_deref(), Some("abc.7"));
    auth.set_applied_index(7);

    let credentials = build_credentials(token.as_deref(), None);
    let alice = block_on(auth.identify_user(&credentials)).unwrap();
    assert_eq!(alice, build_identity(&auth.state(), "alice"));

    // Changing the password revokes the user's tokens.
    let change =
        AuthCommand::UserChangePassword { name: "alice".to_owned(), hash: b"other".to_vec() };
    auth.apply(8, &UserIdentity::internal(), &change).unwrap();
    auth.set_applied_index(8);
    assert_eq!(block_on(auth.identify_user(&credentials)), Err(EtcdError::InvalidAuthToken));

    // Turning authentication off and on again revokes all tokens.
    let token = authenticate(&auth, 9, "alice");
    let credentials = build_credentials(token.as_deref(), None);
    assert_eq!(block_on(auth.identify_user(&credentials)).unwrap().user, "alice");

    auth.apply(10, &UserIdentity::internal(), &AuthCommand::Disable).unwrap();
    assert!(block_on(auth.identify_user(&credentials)).unwrap().is_anonymous());

    auth.apply(11, &UserIdentity::internal(), &AuthCommand::Enable).unwrap();
    auth.set_applied_index(11);
    assert_eq!(block_on(auth.identify_user(&credentials)), Err(EtcdError::InvalidAuthToken));
}

#[test]
fn a_token_that_others_know_is_waited_for() {
    let mut auth = AuthStore::new(&MemberAuthConfig::default(), sample_enabled_state());
    auth.token_timeout = Duration::from_millis(50);

    block_on(async {
        let credentials = build_credentials(Some("abc.7"), None);
        let catching_up = async {
            authenticate(&auth, 7, "alice");
            auth.set_applied_index(7);
        };
        let (result, ()) = tokio::join!(auth.identify_user(&credentials), catching_up);
        assert_eq!(result.unwrap().user, "alice");
    });

    // The wait for an unknown token times out. There is no wait if the token is malformed or its
    // index has already been applied.
    for (token, waits) in [("abc.99", true), ("abc.5", false), ("abc", false)] {
        let start = Instant::now();
        let result = block_on(auth.identify_user(&build_credentials(Some(token), None)));
        assert_eq!(result, Err(EtcdError::InvalidAuthToken), "{token}");
        assert_eq!(start.elapsed() >= auth.token_timeout, waits, "{token}");
    }
}

#[test]
fn a_certificate_names_the_user_where_it_counts() {
    let config = MemberAuthConfig { client_cert_auth: true, ..MemberAuthConfig::default() };
    let auth = AuthStore::new(&config, sample_enabled_state());

    let with_certificate = build_credentials(None, Some("alice"));
    assert_eq!(
        block_on(auth.identify_user(&with_certificate)).unwrap(),
        build_identity(&auth.state(), "alice")
    );

    authenticate(&auth, 7, "root");
    let with_token_and_certificate = build_credentials(Some("abc.7"), Some("alice"));
    assert_eq!(block_on(auth.identify_user(&with_token_and_certificate)).unwrap().user, "root");

    let without_cert_auth = AuthStore::new(&MemberAuthConfig::default(), sample_enabled_state());
    assert!(block_on(without_cert_auth.identify_user(&with_certificate)).unwrap().is_anonymous());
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
    assert!(auth.state().user_get(&UserIdentity::internal(), "carol").is_ok());

    auth.replace_state(AuthState::default());
    assert!(!auth.enabled());
}

#[test]
fn passwords_are_checked_as_of_a_revision() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let config = MemberAuthConfig { bcrypt_cost: 4, ..MemberAuthConfig::default() };
    let auth = AuthStore::new(&config, AuthState::default());
    let check = |name: &str, password: &str| {
        runtime.block_on(auth.check_password(name, password.to_owned()))
    };

    assert_eq!(check("alice", "secret"), Err(EtcdError::AuthNotEnabled));

    auth.replace_state(sample_enabled_state());
    let hash = runtime.block_on(auth.hash_password("secret".to_owned())).unwrap();
    let add = |name: &str, hash| AuthCommand::UserAdd { name: name.to_owned(), hash };
    for command in [add("dave", Some(hash)), add("cert", None)] {
        auth.apply(1, &UserIdentity::internal(), &command).unwrap();
    }

    assert_eq!(check("dave", "secret"), Ok(auth.state().revision()));
    assert_eq!(check("dave", "Secret"), Err(EtcdError::AuthFailed));
    assert_eq!(check("nobody", "secret"), Err(EtcdError::AuthFailed));
    assert_eq!(check("cert", ""), Err(no_password_user_error()));
}
