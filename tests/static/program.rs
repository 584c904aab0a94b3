//! `netpipe`, linked as the release is (`build.rs`), for the tests of the package.

fn main() -> std::process::ExitCode {
    netpipe::cli::main()
}
