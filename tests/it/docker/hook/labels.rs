//! The hook treats container and image labels as untrusted input.

use super::HookFixture;

#[test]
fn invalid_label_fails_the_start_with_its_position_and_leaves_nothing() {
    let ready = HookFixture::new();
    let before = ready.host.dump_store();
    let long = format!("netpipe.attach={}", "x".repeat(70_000));
    let many = format!("netpipe.attach={}", "br0 none\n".repeat(65));
    for (nth, (device, label, why)) in [
        ("label", "netpipe.attach=br0", "label netpipe.attach, line 1: "),
        (
            "label",
            "netpipe.attach=--mtu 1400",
            "line 1: the following required arguments were not provided: <LINK>",
        ),
        ("label", "netpipe.attach=\nbr0 10.7.0.300/24", "netpipe.attach, line 2: "),
        ("label", "netpipe.attach=br0 'none", "a quote is not closed"),
        ("label", "netpipe.attach=br0 none; touch /x", "netpipe.attach, line 1"),
        ("label", "netpipe.attach=br0 none --state-dir /x", "--state-dir"),
        ("label", "netpipe.attach=br0 none --dry-run", "cannot be used for a starting container"),
        ("label", "netpipe.atach=br0 none", "did you mean `netpipe.attach`?"),
        ("label", "netpipe.optional=maybe", "`maybe` is not true or false"),
        (
            "label",
            "netpipe.address=10.7.0.9/24",
            "in none of the networks that the container's devices select",
        ),
        ("lan", "netpipe.address=10.8.0.9", "label netpipe.address"),
        (
            "lan",
            "netpipe.address=10.8.0.9/24",
            "`10.8.0.9/24` is in none of the networks that the container's devices select",
        ),
        ("label", &long, "longer than 64 KiB"),
        ("label", &many, "more than 64 lines"),
    ]
    .into_iter()
    .enumerate()
    {
        let short = format!("bad{nth}");
        ready.run_container(&short, device, &["--label", label]).status(125).stderr_has(why);
        ready.docker(&["rm", &ready.container_name(&short)]).status(0);
    }
    assert_eq!(ready.host.dump_store(), before);
}

#[test]
fn failing_optional_link_does_not_block_the_container_start() {
    let ready = HookFixture::new();
    let labels = ["--label", "netpipe.optional=true", "--label", "netpipe.attach=nowhere9 none"];
    ready.run_container("web", "label", &labels).status(0);
    assert!(!ready.first_words("web").contains("np0"));
}

#[test]
fn container_gets_all_its_links_or_none() {
    let ready = HookFixture::new();
    let bridge = &ready.class;
    ready.netpipe(&format!("ip reserve {bridge} 10.7.0.8"));
    let before = ready.host.dump_store();
    let label = format!("netpipe.attach={bridge} 10.7.0.7/24\n{bridge} 10.7.0.8/24 --same-subnet");
    ready
        .run_container("web", "label", &["--network", "none", "--label", &label])
        .status(125)
        .stderr_has("10.7.0.8");
    assert_eq!(ready.host.dump_store(), before);
}

/// An image's author must not decide which of the host's networks its containers get.
#[test]
fn attach_label_of_an_image_is_ignored() {
    let ready = HookFixture::new();
    let image = format!("local/{}", ready.class);
    let label = format!("LABEL netpipe.attach='{} 10.7.0.5/24'", ready.class);
    let archive = ready.host.directory().join("image.tar");
    let archive = archive.to_str().unwrap();
    let container = ready.container_name("from");
    ready.docker(&["create", "--name", &container, "local/busybox"]).status(0);
    ready.docker(&["export", "-o", archive, &container]).status(0);
    ready.docker(&["import", "--change", &label, archive, &image]).status(0);
    let device = format!("netpipe/{}=label", ready.class);
    let words = ["run", "--rm", "--device", &device, &image, "ip", "-o", "-4", "address"];
    let told = ready.docker(&words).status(0).out;
    assert!(!told.contains("10.7.0.5"), "{told}");
    ready.docker(&["rmi", &image]).status(0);
}

/// With netpipe as the default runtime, every container of the host has the hook.
#[test]
fn container_that_requests_no_link_starts_without_a_store() {
    let ready = HookFixture::new();
    ready.run_container("web", "label", &[]).status(0);
    let name = ready.container_name("web");
    ready.netpipe(&format!("attach {name} {} 10.7.0.5/24", ready.class));
    ready.docker(&["stop", "-t", "2", &name]).status(0);
    let store = ready.host.state_dir().join("kv.redb");
    let aside = ready.host.state_dir().join("aside");
    std::fs::rename(&store, &aside).unwrap();
    std::fs::create_dir(&store).unwrap();
    ready.docker(&["start", &name]).status(0);
    let asking = ["--label", &format!("netpipe.attach={} none", ready.class)];
    let refused = ready.run_container("db", "label", &asking);
    assert_ne!(refused.code(), Some(0));
    refused.stderr_has("cannot open the key-value store");
    std::fs::remove_dir(&store).unwrap();
    std::fs::rename(&aside, &store).unwrap();
}

/// In containerd's store of images, which Docker 29 uses, a rebuild removes the image of existing containers.
#[test]
fn labels_apply_unchanged_after_the_image_is_removed() {
    let ready = HookFixture::new();
    let (image, model) = (format!("local/{}", ready.class), ready.container_name("model"));
    let (web, device) = (ready.container_name("web"), format!("netpipe/{}=label", ready.class));
    let of_image = "LABEL netpipe.address=10.7.0.6/24";
    let own = format!("netpipe.attach={} 10.7.0.5/24", ready.class);
    let docker = |words: &[&str]| ready.docker(words).status(0);
    docker(&["create", "--name", &model, "local/busybox"]);
    docker(&["commit", "--change", of_image, &model, &image]);
    let start = ["run", "-d", "--name", &web, "--network", "none"];
    docker(&[&start[..], &["--device", &device, "--label", &own, &image]].concat());
    docker(&["stop", "-t", "2", &web]);
    let id = docker(&["inspect", "-f", "{{.Image}}", &web]).out;
    docker(&["rmi", "-f", id.trim()]).stdout_has("Deleted: ");

    docker(&["start", &web]);
    docker(&["exec", &web, "ip", "-o", "address"])
        .stdout_has("10.7.0.5/24")
        .stdout_lacks("10.7.0.6");
}
