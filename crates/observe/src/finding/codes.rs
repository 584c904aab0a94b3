//! The table of all problems and warnings that netpipe's health checks can report.
//! docs/reference-failures.md has the same list for users.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How serious a finding is, which decides the commands that fail because of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// A risk, or a state that the user probably intended. `netpipe status` still succeeds.
    Warning,
    /// Something is broken, so `netpipe status` fails.
    Problem,
    /// netpipe cannot work on this host, so `netpipe doctor` fails too.
    Fatal,
}

/// What all findings with the same code have in common.
pub struct FindingCodeDefinition {
    /// The stable name of the check that reports this code. If empty, the finding's subject is used
    /// as the name.
    pub check: &'static str,
    pub severity: Severity,
    /// How long a finding must persist before it is reported as a problem. Some findings appear
    /// briefly during normal operation.
    pub min_duration: Duration,
    /// The codes of the possible root causes of this finding. The finding is hidden if a problem
    /// with one of these codes exists for the same host and subject. A missing host on either side
    /// matches any host, and a cause without a subject matches any subject.
    pub explained_by: &'static [FindingCode],
}

/// Defines `FindingCode` and `FINDING_CODE_DEFINITIONS` from one table. Each row has a code, and
/// then the fields of its `FindingCodeDefinition`:
///
/// `CODE: SEVERITY after SECONDS s, check "NAME", explained by [CAUSE, ...];`
///
/// `SECONDS` is the `min_duration`. The `explained by` part is optional.
macro_rules! define_finding_codes {
    ($(
        $(#[$attribute:meta])*
        $code:ident: $severity:ident after $min_seconds:literal s, check $check:literal
        $(, explained by [$($cause:ident),+])?;
    )*) => {
        /// The kind of a finding. The names are stable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FindingCode {
            $($(#[$attribute])* $code,)*
        }

        /// The definition of each code, indexed by the code's discriminant.
        pub(super) static FINDING_CODE_DEFINITIONS: &[(FindingCode, FindingCodeDefinition)] = &[$(
            (
                FindingCode::$code,
                FindingCodeDefinition {
                    check: $check,
                    severity: Severity::$severity,
                    min_duration: Duration::from_secs($min_seconds),
                    explained_by: &[$($(FindingCode::$cause),+)?],
                },
            ),
        )*];
    };
}

define_finding_codes! {
    /// A check could not run.
    CheckFailed: Problem after 5 s, check "", explained by [
        StoreFailed, StoreDown, EngineDown, DiskFull, StoreFull
    ];
    /// The host lacks a privilege, a kernel feature, or a writable state directory.
    HostUnusable: Fatal after 0 s, check "";
    /// A file, unit, sysctl or optional kernel feature needs attention.
    HostSetup: Warning after 0 s, check "";
    /// The state directory has less than 64 MiB free.
    DiskFull: Problem after 0 s, check "store room";
    /// The shared store refuses changes, because it is full.
    StoreFull: Problem after 0 s, check "store room";
    /// A member uses 80 % of its quota, according to `/metrics` at its client URL.
    StoreNearlyFull: Warning after 0 s, check "store room";
    /// A certificate or CA for the store has expired.
    CertificateExpired: Problem after 0 s, check "certificates";
    /// A certificate or CA for the store expires within 30 days.
    CertificateExpiring: Warning after 0 s, check "certificates";
    /// A fabric's host and its etcd do not accept each other's certificates.
    CertificateRefused: Problem after 5 s, check "certificates", explained by [CertificateExpired];
    /// The embedded or shared store cannot be read.
    StoreFailed: Fatal after 5 s, check "store", explained by [StoreFull, CertificateExpired];
    /// The fabric's store does not respond.
    StoreDown: Problem after 5 s, check "fabric", explained by [
        AddressMissing, StoreStopped, StoreHangs, StoreBlocked, StoreDamaged, ClockWrong,
        StoreFull, CertificateRefused
    ];
    /// The store lacks a manager or etcd member that is off, stopped, or keeps exiting.
    StoreStopped: Problem after 5 s, check "fabric", explained by [AddressMissing];
    /// The managers accept connections, but do not answer.
    StoreHangs: Problem after 5 s, check "fabric";
    /// A manager is up, but a firewall drops the store's TCP port.
    StoreBlocked: Problem after 5 s, check "fabric";
    /// The store is down, and this manager's copy is damaged or missing.
    StoreDamaged: Problem after 5 s, check "fabric";
    /// A manager's copy of the store fails, lags, or is not ready.
    StoreLags: Problem after 5 s, check "fabric", explained by [AgentDown, DiskFull];
    /// A certificate is not valid by a host's clock.
    ClockWrong: Problem after 5 s, check "fabric";
    /// The fabric has no recent backup.
    BackupMissing: Warning after 0 s, check "backup";
    /// A manager cannot create its daily backup.
    BackupFailed: Problem after 0 s, check "backup", explained by [DiskFull];
    /// An agent does not run, or cannot reach the store.
    AgentDown: Problem after 0 s, check "agent", explained by [HostUnreachable];
    /// An agent runs, and does not respond.
    AgentHangs: Problem after 8 s, check "agent", explained by [HostUnreachable];
    /// The agent and this command use different stores.
    AgentOtherStore: Problem after 0 s, check "agent";
    /// A host runs a release that is no longer supported.
    AgentOutdated: Problem after 0 s, check "agent";
    /// Repairs are paused.
    AgentPaused: Warning after 0 s, check "agent";
    /// A warning in the agent's log still applies.
    AgentWarning: Warning after 0 s, check "agent";
    /// The agent cannot repair something, or another program undoes its repairs.
    RepairFailed: Problem after 10 s, check "agent", explained by [EngineDown, StoreFull];
    /// The DNS server does not respond.
    DnsDown: Problem after 5 s, check "dns";
    /// The container engine is stopped, or hangs.
    EngineDown: Problem after 8 s, check "engine";
    /// No engine answers, and systemd is not set to start Docker.
    EngineAbsent: Warning after 0 s, check "engine";
    /// Open vSwitch does not respond.
    SwitchDown: Problem after 0 s, check "Open vSwitch";
    /// A container keeps failing soon after its restart, or before it listens.
    ContainerCrashing: Problem after 20 s, check "containers";
    /// A long-running container cannot start, or has ended by itself.
    ContainerFailed: Problem after 5 s, check "containers";
    /// A container's health check fails.
    ContainerUnhealthy: Problem after 5 s, check "containers", explained by [ContainerCrashing];
    /// A container is paused.
    ContainerPaused: Warning after 0 s, check "containers";
    /// A running container has lost its only network, no hook has attached it, or netpipe has
    /// disconnected it.
    ContainerDisconnected: Problem after 15 s, check "containers";
    /// A Compose hook has failed, or its sidecar has stopped before it undid the old hooks.
    HookFailed: Warning after 0 s, check "containers";
    /// A person has stopped a container, or a job has failed.
    ContainerStopped: Warning after 0 s, check "containers";
    /// A link, address, route or rule differs from its record.
    LinkDiffers: Problem after 20 s, check "records";
    /// An attached container is stopped or removed, or its lease is released.
    LinkUnused: Warning after 0 s, check "records";
    /// A label for a list, service or port is wrong or not applied.
    LabelMistake: Problem after 8 s, check "access labels", explained by [
        ContainerCrashing, ContainerDisconnected
    ];
    /// Another label or `mac_address` has no effect.
    LabelIgnored: Warning after 0 s, check "access labels";
    /// netpipe has not found a container in Podman's database, so it may lack its lists.
    LabelsUnknown: Problem after 0 s, check "access labels";
    /// An access list has a misspelt name.
    ListMistake: Problem after 5 s, check "access lists";
    /// An access list names a container that does not run.
    ListDoubtful: Warning after 0 s, check "access lists", explained by [EngineDown];
    /// In the last 5 minutes, a list has denied a container of its own tenant.
    TrafficDenied: Warning after 0 s, check "access lists";
    /// A service has no healthy backend, and one is unhealthy, paused, drained or unreachable.
    ServiceDown: Problem after 5 s, check "services";
    /// A service's backends are all stopped or starting, or some are paused or unreachable.
    ServiceIdle: Warning after 0 s, check "services", explained by [EngineDown];
    /// Discovery does not list a container.
    DiscoveryIncomplete: Problem after 10 s, check "discovery", explained by [
        AgentDown, EngineDown
    ];
    /// A name leads to several Compose projects, or to two databases.
    NameShared: Warning after 0 s, check "projects";
    /// A container does not listen on the TCP ports that it publishes, or that its list allows.
    PortClosed: Problem after 10 s, check "ports";
    /// A host cannot open a service's port.
    PortTaken: Problem after 0 s, check "ports";
    /// Another program or NAT rule has a published port, or the host has no default route.
    PortAtRisk: Warning after 0 s, check "ports";
    /// IPv6 clients cannot reach a published port.
    PortWithoutIpv6: Warning after 0 s, check "IPv6";
    /// The host's firewall drops netpipe's traffic.
    FirewallBlocks: Problem after 0 s, check "firewall";
    /// A route or routing rule of the host conflicts with a tenant.
    RouteWrong: Problem after 0 s, check "uplinks";
    /// A tenant's exit cannot be used.
    ExitDown: Problem after 0 s, check "exit";
    /// The conntrack table is full, or a tenant is at its limit.
    ConnectionsDropped: Problem after 0 s, check "connections";
    /// A tenant has been at its limit, or could fill the table.
    ConnectionsAtRisk: Warning after 0 s, check "connections";
    /// A bridge snoops, so a multicast querier can end IPv6 in its other VLANs.
    MulticastSnooping: Warning after 0 s, check "bridges";
    /// The host tracks a VLAN's connections, so its trunks lose datagrams above the MTU.
    VlanTracked: Warning after 0 s, check "bridges";
    /// An uplink lacks a VLAN whose gateway is outside the host, or a VLAN interface takes its frames.
    VlanBlocked: Problem after 5 s, check "bridges";
    /// The NIC that leads to a container's gateway has no carrier, or has left its bridge.
    UplinkLost: Problem after 5 s, check "uplinks";
    /// A tunnel loses traffic.
    TunnelBroken: Problem after 0 s, check "tunnels";
    /// Nothing comes back through a tunnel, although the containers at its other end run.
    TunnelSilent: Problem after 8 s, check "tunnels", explained by [FirewallBlocks, EngineDown];
    /// A tunnel may be set up wrongly, or a VLAN has no record.
    TunnelAtRisk: Warning after 0 s, check "tunnels";
    /// No packet reaches a host.
    HostUnreachable: Problem after 0 s, check "fabric";
    /// A host is drained.
    HostDrained: Warning after 0 s, check "services";
    /// A removed host is still in the fabric.
    HostRemoved: Problem after 0 s, check "fabric";
    /// A host lacks its fabric address.
    AddressMissing: Problem after 0 s, check "fabric";
    /// The fabric loses many packets, large ones, or those of TCP.
    PacketsLost: Problem after 3 s, check "fabric";
    /// The fabric has no manager, or cannot replace its CA.
    ManagersFail: Problem after 0 s, check "fabric";
    /// The fabric's record has an unencrypted transport that nobody is known to want.
    TransportUnconfirmed: Problem after 0 s, check "fabric";
    /// Traffic between public addresses is unencrypted, or freed addresses cannot be reused.
    FabricAtRisk: Warning after 0 s, check "fabric";
    /// Any unknown code, received from a host that runs another release of netpipe. Such a finding
    /// carries its own check name and severity.
    #[serde(other)]
    Other: Problem after 8 s, check "fabric";
}
