//! Commands that are run without the necessary privileges.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::new_test_host;
use crate::checkout;
use crate::support::{Host, RunOutput, TestCommand};

/// netpipe as the user `nobody`, with a state directory of its own.
fn nobody(host: &Host, args: &str) -> RunOutput {
    let open = fs::Permissions::from_mode(0o777);
    fs::set_permissions(host.directory(), open).unwrap();
    TestCommand::new(host.namespaces(), checkout::netpipe_binary(), args)
        .env("NETPIPE_STATE_DIR", host.directory().join("own"))
        .env("NETPIPE_HOST", "h1")
        .current_dir("/")
        .with_uid(65534)
        .run()
}

/// Asserts that the only output is the error for a missing `sudo`, with the command to paste.
#[track_caller]
fn assert_needs_root(host: &Host, args: &str) {
    let program = Path::new(checkout::netpipe_binary()).display();
    let run = nobody(host, args).status(1).stdout("");
    run.stderr(&format!(
        "error: netpipe needs root\n\
         hint: sudo --preserve-env=NETPIPE_HOST,NETPIPE_LOG_FORMAT,NETPIPE_STATE_DIR \
         {program} {args}\n"
    ));
}

#[test]
fn privileged_commands_all_report_that_they_need_root() {
    let host = new_test_host();
    let before = host.snapshot();
    for args in [
        "attach netns:blue br0 10.0.0.5/24",
        "pipework br0 netns:blue 10.0.0.5/24",
        "bridge add lan0",
        "network add shop --tenant acme",
        "trace netns:blue 10.0.0.1",
        "exec netns:blue true",
        "status",
        "check",
        "fabric init",
    ] {
        assert_needs_root(&host, args);
    }
    before.assert_same_kernel(&host.snapshot());
}

#[test]
fn another_users_state_directory_is_refused() {
    let host = new_test_host();
    host.netpipe("ip reserve br0 10.0.0.1").status(0);
    let before = host.snapshot();
    let state_dir = host.state_dir().display().to_string();
    for command in ["ip reserve br0 10.0.0.2", "list", "gc", "agent"] {
        assert_needs_root(&host, &format!("--state-dir {state_dir} {command}"));
    }
    assert_needs_root(&host, &format!("--state-dir {state_dir} service list"));
    nobody(&host, &format!("-v --state-dir {state_dir} list"))
        .stderr_has("kv.redb: Permission denied");
    before.assert_same(&host.snapshot());
}

#[test]
fn hidden_files_are_not_reported_as_missing() {
    let host = new_test_host();
    host.netpipe("ip reserve br0 10.0.0.1").status(0);
    let state_dir = host.state_dir().display().to_string();
    for command in ["doctor", "fabric status", "fabric leave"] {
        assert_needs_root(&host, &format!("--state-dir {state_dir} {command}"));
    }
}

#[test]
fn sudo_hint_does_not_repeat_a_password() {
    let host = new_test_host();
    nobody(&host, "--kv-user admin:secret status")
        .status(1)
        .stderr("error: netpipe needs root\nhint: run the same command with sudo\n");
}

#[test]
fn an_unreadable_input_file_is_named() {
    let host = new_test_host();
    let file = host.directory().join("site.yaml");
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();

    for command in ["plan -f", "batch"] {
        nobody(&host, &format!("{command} {}", file.display()))
            .status(1)
            .stderr_has("site.yaml`: Permission denied");
    }
}

#[test]
fn unprivileged_commands_work_without_root() {
    let host = new_test_host();
    for args in ["ip reserve br0 10.0.0.1", "list", "completions bash"] {
        nobody(&host, args).status(0).stderr("");
    }
    nobody(&host, "network show shop").status(4);
}

#[test]
fn error_names_the_missing_capability() {
    let host = new_test_host();
    fs::set_permissions(host.directory(), fs::Permissions::from_mode(0o777)).unwrap();
    let line = format!(
        "--reuid 65534 --inh-caps +net_admin --ambient-caps +net_admin {} --state-dir {}/own \
         exec netns:blue true",
        Path::new(checkout::netpipe_binary()).display(),
        host.directory().display()
    );
    let call = host.command_as("setpriv", line).current_dir("/");
    call.run().status(1).stderr_has("CAP_SYS_");
}
