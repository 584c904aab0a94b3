//! Only `netpipe_console::output` writes to stdout.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::{Files, is_mark, product, sample};

/// Whether code has a macro, a function or a constant that reaches stdout. The method `Command::stdout` does not.
fn uses_stdout(code: TokenStream) -> bool {
    let tokens = Vec::from_iter(code);
    tokens.iter().enumerate().any(|(at, token)| {
        if let TokenTree::Group(group) = token {
            return uses_stdout(group.stream());
        }
        let follows = |back: usize, mark| at >= back && is_mark(&tokens[at - back], mark);
        let next = tokens.get(at + 1);
        let is_call = matches!(next, Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Parenthesis);
        match token.to_string().as_str() {
            "print" | "println" | "dbg" => next.is_some_and(|next| is_mark(next, '!')),
            "stdout" => (is_call && !follows(1, '.')) || (follows(1, ':') && follows(2, ':')),
            name => name == "STDOUT_FILENO",
        }
    })
}

/// The names of the files that use stdout.
fn writers(files: &Files) -> Vec<&str> {
    let writers = files.iter().filter(|(_, text)| uses_stdout(text.parse().unwrap()));
    writers.map(|(name, _)| name.as_str()).collect()
}

#[test]
fn only_output_writes_to_stdout() {
    assert_eq!(
        writers(&product()),
        ["crates/console/src/output.rs"],
        "use netpipe_console::output"
    );
}

#[test]
fn checker_detects_a_write_to_stdout() {
    for (text, writes) in [
        (r#"fn f() { println!("x") }"#, true),
        (r#"fn f() { print!("x") }"#, true),
        ("fn f() { dbg!(1); }", true),
        ("fn f() { stdout().flush() }", true),
        ("use std::io::stdout as out;", true),
        ("fn f() { write(libc::STDOUT_FILENO) }", true),
        ("#[cfg(test)]\nmod tests;\nfn f() { io::stdout(); }", true),
        (r#"fn f() { eprintln!("stdout()"); child.stdout(null); } // println!()"#, false),
    ] {
        assert_eq!(!writers(&sample(&[("a.rs", text)])).is_empty(), writes, "{text}");
    }
}
