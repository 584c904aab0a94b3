//! The scripts and the tests' own helpers, on machines that are set up differently from this one.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};

use nix::fcntl::{FcntlArg, fcntl};

use crate::checkout::repo_root;
use crate::support::{Host, TestCommand};

/// Gives apt and dpkg a state of their own in the host's directory, and this one source.
fn give_apt_the_source(host: &Host, source: &str) {
    let own = host.directory().display();
    host.sh(&format!(
        "cd {own} && mkdir -p none lists/partial cache/archives/partial dpkg && touch dpkg/status"
    ));
    let settings = format!(
        r#"Dir::Etc {{ sourcelist "{own}/sources.list"; sourceparts "{own}/none"; parts "{own}/none"; }};
           Dir::State {{ lists "{own}/lists"; status "{own}/dpkg/status"; extended_states "{own}/states"; }};
           Dir::Cache "{own}/cache"; Dir::Log "{own}"; APT::Sandbox::User "root";
           DPkg::Options {{ "--admindir={own}/dpkg"; "--log=/dev/null"; }};"#
    );
    fs::write(host.directory().join("apt.conf"), settings).unwrap();
    fs::write(host.directory().join("sources.list"), source).unwrap();
}

/// A shell with that apt, in which `$OWN` is the host's directory.
fn shell<'a>(host: &'a Host, script: &str) -> TestCommand<'a> {
    host.command_as("unshare", ["--mount", "sh", "-ec", script])
        .env("APT_CONFIG", host.directory().join("apt.conf"))
        .env("OWN", host.directory())
        .current_dir(repo_root())
}

/// `package NAME [FIELD]` adds the files in the directory NAME to a repository in the host's directory.
const PACKAGE: &str = r#"cd "$OWN"; package() {
    mkdir -p "$1/DEBIAN"
    printf '%s\n' "Package: $1" 'Version: 1' 'Architecture: all' 'Maintainer: a' 'Description: a' ${2:+"$2"} |
        tee "$1/DEBIAN/control" >>Packages
    dpkg-deb --build "$1" "$1.deb"
    sum=$(sha256sum <"$1.deb" | cut -c -64)
    printf '%s\n' "Filename: $1.deb" "Size: $(wc -c <"$1.deb")" "SHA256: $sum" '' >>Packages
}"#;

/// A host whose apt has just the repository that these commands fill.
fn with_packages(commands: &str) -> Host {
    let host = Host::new();
    let own = host.directory().display();
    give_apt_the_source(&host, &format!("deb [trusted=yes] file:{own} ./"));
    shell(&host, &format!("{PACKAGE}\n{commands}")).run().status(0);
    host
}

/// Runs `scripts/deps demo` without Docker's client, and prints those of the packages' files that it has left.
const DEPS: &str = r#"mkdir "$OWN/upper" "$OWN/work" "$OWN/bin"
    mount -t overlay -o "lowerdir=/usr,upperdir=$OWN/upper,workdir=$OWN/work" usr /usr
    mount -t tmpfs units /etc/systemd/system
    rm -f /usr/bin/docker /usr/local/bin/docker /usr/sbin/policy-rc.d
    ln -s /bin/true "$OWN/bin/cargo"
    PATH=$OWN/bin:/usr/bin scripts/deps demo 2>&1
    find /usr/bin /usr/sbin /etc/systemd/system -name docker -o -name docker.socket -o -name policy-rc.d"#;

/// Debian 13's `docker.io` only recommends the client, and automatic upgrades hold apt's lock after a boot.
#[test]
fn deps_waits_for_apt_installs_dockers_client_and_enables_no_daemon() {
    let host = with_packages(
        "mkdir -p docker-cli/usr/bin docker-cli/etc/systemd/system/sockets.target.wants
         touch docker-cli/usr/bin/docker docker-cli/etc/systemd/system/sockets.target.wants/docker.socket
         package docker-cli",
    );
    let lock = File::create(host.directory().join("lists/lock")).unwrap();
    let whole_file = libc::flock {
        l_type: libc::F_WRLCK.try_into().unwrap(),
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(&lock, FcntlArg::F_SETLK(&whole_file)).unwrap();

    let mut deps = shell(&host, DEPS).spawn_piped();
    let (mut output, mut text) = (BufReader::new(deps.stdout.take().unwrap()), String::new());
    output.read_line(&mut text).unwrap();
    assert_eq!(text, "deps: waiting for another apt\n");
    drop(lock);
    output.read_to_string(&mut text).unwrap();
    assert!(deps.wait().unwrap().success(), "{text}");
    let ending = "deps: installed, but not enabled: docker.socket\n/usr/bin/docker\n";
    assert!(text.ends_with(ending), "{text}");
}

#[test]
fn a_failed_install_starts_and_enables_nothing_and_keeps_existing_units() {
    let host = with_packages(
        "install -D /dev/stdin docker-cli/DEBIAN/postinst <<END\n#!/bin/sh
         cd /etc/systemd; /usr/sbin/policy-rc.d nginx start && touch started
         for place in system system/a.wants system/a.requires user/a.wants; do
             mkdir -p \\$place; ln -s /nginx.service \\$place
         done
         ln -s /nginx /etc/rc2.d/S01nginx; exit 1\nEND
         package docker-cli",
    );
    let (prepare, _) = DEPS.split_once("PATH=").unwrap();
    let script = format!(
        "{prepare} mount -t tmpfs units /etc/systemd; mount -t tmpfs units /etc/rc2.d
        mkdir -p /etc/systemd/system/a.wants; ln -s /own.service /etc/systemd/system/a.wants
        ln -s /bin/true /usr/sbin/policy-rc.d
        PATH=$OWN/bin:/usr/bin scripts/deps demo >&2 || readlink /usr/sbin/policy-rc.d*
        find /etc/systemd /etc/rc2.d ! -type d"
    );
    let left = "/bin/true\n/etc/systemd/system/a.wants/own.service\n/etc/rc2.d/K01nginx\n";
    shell(&host, &script).run().status(0).stdout(left);
}

/// apt cannot install one beside a qemu-utils from backports, so `scripts/fetch` unpacks them.
#[test]
fn no_emulator_is_installed() {
    let deps = fs::read_to_string(repo_root().join("scripts/deps")).unwrap();
    assert!(!deps.contains("qemu-system"));
}

#[test]
fn deps_refuses_to_remove_a_conflicting_package() {
    let host = with_packages(
        "package docker-cli 'Conflicts: podman-docker'; package podman-docker
         dpkg --admindir=dpkg --log=/dev/null --install podman-docker.deb",
    );
    let refusal = shell(&host, DEPS).run().status(1);
    refusal.stdout_has("apt would remove podman-docker.");
}

#[test]
fn scripts_under_sudo_find_the_invoking_users_rust() {
    let script = r#"mkdir -p "$OWN/ann/.rustup/toolchains" "$OWN/ann/.cargo/bin"
        ln -s /usr/bin/printenv "$OWN/ann/.cargo/bin/cargo"
        echo "ann:x:1000:1000::$OWN/ann:" >"$OWN/passwd"
        mount --bind "$OWN/passwd" /etc/passwd
        env -i "HOME=$OWN" PATH=/usr/bin SUDO_USER=ann bash -euc '. scripts/as-root.bash; cargo RUSTUP_HOME'"#;
    let host = Host::new();
    let run = shell(&host, script).run().status(0);
    run.stdout_has("/ann/.rustup\n");
}

#[test]
fn another_user_runs_a_program_from_a_closed_home_without_capabilities() {
    let host = Host::new();
    let copy = r#"mkdir -m 700 "$OWN/home"; cp /usr/bin/cat "$OWN/home""#;
    shell(&host, copy).run().status(0);
    let cat = host.command_as(host.directory().join("home/cat"), "/proc/self/status");
    (cat.with_uid(65534).run().status(0))
        .stdout_has("Uid:\t65534\t65534\t65534\t65534\n")
        .stdout_has("CapPrm:\t0000000000000000\n");
}

/// For another suite, both sources become the same, and apt refuses two keys for one source.
#[test]
fn a_download_works_beside_a_source_of_backports() {
    let host = with_packages("mkdir -p a/usr; package a");
    let script = r#"mkdir -p "$OWN/dists/forky/main/binary-all" "$OWN/bin"
        cp "$OWN/Packages" "$OWN/dists/forky/main/binary-all"
        printf '%s\n' 'Codename: forky' 'Architectures: all' 'Components: main' 'Date: Thu, 01 Jan 2026 00:00:00 UTC' \
            SHA256: " $(sha256sum <"$OWN/Packages" | cut -c -64) $(wc -c <"$OWN/Packages") main/binary-all/Packages" \
            >"$OWN/dists/forky/Release"
        printf '%s\n' "deb [trusted=yes signed-by=/dev/null] file:$OWN trixie main" \
            "deb [trusted=yes signed-by=/dev/zero] file:$OWN trixie-backports main" >"$OWN/sources.list"
        printf '#!/bin/sh\necho "{\\"target_directory\\": \\"$OWN\\"}"' >"$OWN/bin/cargo"; chmod +x "$OWN/bin/cargo"
        PATH=$OWN/bin:$PATH scripts/fetch debian forky "$OWN/unpacked" a; ls "$OWN/unpacked""#;
    shell(&host, script).run().status(0).stdout("usr\n");
}

/// The host has no such mirror, so the attempt is all that can succeed.
#[test]
fn debian_root_uses_the_first_mirror_of_a_cloud_images_list() {
    let host = Host::new();
    let list = host.directory().join("debian.list");
    fs::write(&list, "# mirrors\nhttp://127.0.0.1:9/debian\tpriority:1\n").unwrap();
    let source = format!(
        "deb cdrom:[Debian]/ trixie main\ndeb mirror+file://{} trixie main",
        list.display()
    );
    give_apt_the_source(&host, &source);
    let script = r#"scripts/debian-root trixie "$OWN/root" --variant=extract --aptopt='Acquire::Retries "0"'"#;
    let attempt = shell(&host, script).run().status(1);
    attempt.stderr_has("cannot create the root from http://127.0.0.1:9/debian;");
}

#[test]
fn snapshot_includes_a_fallback_tunnel_device_only_when_it_is_up() {
    let host = Host::new();
    let has_it = |name: &str| {
        let difference = Host::new().kernel_snapshot().difference(&host.kernel_snapshot());
        difference.iter().any(|line| line.contains(name))
    };
    // Where the module is not loaded, a bridge stands for its device.
    host.sh("ip link show tunl0 || ip link add tunl0 type bridge; ip link add tunl1 type bridge");
    assert!(has_it("tunl1") && !has_it("tunl0"));
    host.sh("ip link set tunl0 up");
    assert!(has_it("tunl0"));
}
