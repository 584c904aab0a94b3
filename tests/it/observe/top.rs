//! `netpipe top`, on a real terminal.

use std::io::{Read as _, Write as _};

use crate::checkout;
use crate::docker::engine::Engine;
use crate::support::{Host, TestCommand};

#[test]
fn top_draws_its_screen_and_quits() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    // When the screen has the verdict of `status`: find the container, show its path, and leave by any key and `q`.
    let script = format!(
        "cd {}; {{ until grep -qs problems screen; do sleep 0.05; done; printf '/blue\\rpxq'; }} | \
         script -qefc 'stty cols 100 rows 30; {} top' screen",
        host.directory().display(),
        checkout::netpipe_binary()
    );
    let call = host.command_as("sh", ["-c", &script]);
    let run = call.env("TERM", "xterm").env("NO_COLOR", "1").run();
    let run = run.status(0);
    for piece in ["netns:blue", "CONTAINER", "reaches"] {
        assert!(run.out.contains(piece), "{piece}: {}", run.out);
    }
    let plain = TestCommand::new(host.namespaces(), checkout::netpipe_binary(), "top").run();
    plain.status(2).stderr_has("netpipe stats --watch --json");
}

/// No kernel event announces a container that has no link.
#[test]
fn a_new_container_appears_without_any_change_of_links() {
    let (host, engine, name) = (Host::new(), Engine::docker(), Engine::unique_name());
    let program = checkout::netpipe_binary();
    let top = format!("stty cols 200 rows 30; timeout --foreground 90 {program} top");
    let (input, mut keys) = std::io::pipe().unwrap();
    let call = host.command_as("script", ["-qec", &top, "/dev/null"]);
    let mut top = call.env("NETPIPE_ENGINE", &engine.url).stdin(input).spawn_piped();
    let mut screen = top.stdout.take().unwrap();
    let mut shows = |piece: &str| {
        let (mut seen, mut part) = (String::new(), [0; 4096]);
        while !seen.contains(piece) {
            let length = screen.read(&mut part).unwrap();
            assert_ne!(length, 0, "no {piece} in {seen}");
            seen += &String::from_utf8_lossy(&part[..length]);
        }
    };
    shows("CONTAINER");
    write!(keys, "/{name}\r").unwrap();
    let _new = engine.create_named(&format!("{name}-NEW"), "--network none");
    shows("NEW");
    write!(keys, "q").unwrap();
    assert!(top.wait().unwrap().success());
}

#[test]
fn top_exits_when_its_terminal_closes() {
    let host = Host::new();
    let script = format!(
        "cd {}; mkfifo keys; exec 3<>keys
         script -qefc 'stty cols 80 rows 24; echo $$ >pid; exec {} top' screen <keys >/dev/null 2>&1 &
         timeout 25 sh -c 'until grep -qs CONTAINER screen; do sleep 0.05; done' || echo not drawn: $(cat screen)
         kill -9 $!; top=$(cat pid)
         timeout 30 sh -c \"while test -e /proc/$top/exe; do sleep 0.05; done\" || {{ kill -9 $top; false; }}",
        host.directory().display(),
        checkout::netpipe_binary()
    );
    let call = host.command_as("sh", ["-c", &script]);
    call.run().status(0).stdout("");
}
