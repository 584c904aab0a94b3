//! Tells whether a hint may repeat the user's command line. Errors often end up in logs.

/// Parts of the words that come with a token or a password, such as `join TOKEN` or `--kv-user`.
const SECRET_MARKERS: [&str; 5] = ["join", "token", "password", "secret", "user"];

/// Returns whether `word` may be a secret, or announces one. After `--` follows another program's
/// command line, of which netpipe knows nothing.
pub(super) fn may_reveal_secret(word: &str) -> bool {
    let word = word.to_lowercase();
    let is_url_with_credentials = word.contains("://") && word.contains('@');
    word == "--"
        || is_url_with_credentials
        || SECRET_MARKERS.iter().any(|marker| word.contains(marker))
}
