//! Finds the hooks that a new hook replaces although they do not conflict with it, as when
//! `net:acme` has become `net:emca`. Their links must go before the new link comes, or the container
//! would be in both tenants. The decision cannot wait for the last hook, so it uses the files' hooks.

use super::project::LockedProjectHooks;
use super::runs::does_sidecar_run_override_earlier;
use netpipe_base::Result;
use netpipe_registry::compose_hooks::{AttachHook, HookCommand, RecordedHook};
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{NetworkName, NetworkSpec, Target, TenantName};

/// Where an `attach` hook puts its target, in the hook's own words.
#[derive(Debug)]
struct HookSegment<'h> {
    link: &'h str,
    vlan: Option<&'h str>,
    network: Option<&'h (NetworkName, NetworkSpec)>,
}

impl<'h> HookSegment<'h> {
    fn new(hook: &'h AttachHook, networks: &'h NamedNetworkSpecs) -> Self {
        // The recorded words are long options, `--`, the link and the addresses.
        let words = || hook.args.iter().map(String::as_str);
        let link = words().skip_while(|word| *word != "--").nth(1);
        let link = link.unwrap_or_default().trim_prefix("net:");
        let vlan = words().find_map(|word| word.strip_prefix("--vlan="));

        let network = networks.iter().find(|(name, spec)| {
            let is_on_link = spec.bridge.as_ref().is_some_and(|bridge| bridge.as_str() == link);
            let is_named = name.as_str() == link;
            let is_in_vlan = spec.vlan.map(|id| id.to_string()).as_deref() == vlan;
            (is_named && vlan.is_none()) || ((is_named || is_on_link) && is_in_vlan)
        });
        Self { link, vlan, network }
    }

    fn is_same(&self, other: &Self) -> bool {
        (self.link == other.link && self.vlan == other.vlan)
            || (self.network.is_some() && self.network == other.network)
    }

    fn tenant(&self) -> Option<&TenantName> {
        let (_, spec) = self.network?;
        spec.tenant.as_ref()
    }

    /// A VLAN or a network without a tenant counts as a tenant of its own.
    fn is_in_other_tenant(&self, other: &Self) -> bool {
        let is_isolated = |segment: &Self| segment.vlan.is_some() || segment.network.is_some();
        let shares_tenant = self.tenant().is_some() && self.tenant() == other.tenant();
        is_isolated(self) && is_isolated(other) && !shares_tenant
    }

    fn has_unexpanded_compose_variable(&self) -> bool {
        self.link.contains('$') || self.vlan.is_some_and(|vlan| vlan.contains('$'))
    }
}

/// Chooses those of the `earlier` hooks of a target that `new` replaces, by index. `declared` has the
/// target's hooks in the files. A link behind a variable spares nothing, because it may have moved too.
fn choose_hooks_replaced_by_new_hook(
    new: &HookSegment<'_>,
    earlier: &[HookSegment<'_>],
    declared: &[HookSegment<'_>],
) -> Vec<usize> {
    let is_declared = |segment| declared.iter().any(|other| other.is_same(segment));
    let variable_count =
        declared.iter().filter(|other| other.has_unexpanded_compose_variable()).count();
    // Files without the new hook may be an old copy of those that Compose has read.
    let are_files_current = is_declared(new) || variable_count > 0;
    let mut candidates =
        (0..earlier.len()).filter(|index| !are_files_current || !is_declared(&earlier[*index]));

    // The link stays where it is. Any further hooks on that segment only add settings to it.
    if let Some(first) = earlier.iter().position(|old| old.is_same(new)) {
        return Vec::from_iter(candidates.find(|index| *index == first));
    }

    let in_other_tenants =
        Vec::from_iter(candidates.clone().filter(|index| earlier[*index].is_in_other_tenant(new)));
    if !in_other_tenants.is_empty() {
        return in_other_tenants;
    }

    // Another hook of the target may name the old link through a variable.
    if variable_count > usize::from(!is_declared(new)) {
        return Vec::new();
    }
    match candidates.clone().next() {
        Some(first) => {
            candidates.filter(|index| earlier[*index].is_same(&earlier[first])).collect()
        }
        None => Vec::new(),
    }
}

impl LockedProjectHooks {
    /// Expires the hooks that the new hook at `position` replaces. It then takes over their links.
    pub fn expire_predecessors(&mut self, position: usize, declared: &[AttachHook]) -> Result<()> {
        let targets = self.select_targets_and_trim_links(position)?.selected;
        let hooks = &self.record.hooks;
        let new_hook = &hooks[position];
        let (earlier, current): (Vec<_>, Vec<_>) = (0..hooks.len())
            .filter(|index| {
                *index != position
                    && is_same_active_command_for_target(&hooks[*index], new_hook, &targets)
            })
            .partition(|index| {
                does_sidecar_run_override_earlier(
                    &new_hook.run,
                    &hooks[*index].run,
                    &self.containers,
                )
            });

        let predecessors = match new_hook.as_attach() {
            Some(attach_hook) if !earlier.is_empty() => {
                let networks = self.ctx.registry()?.list_decodable_networks()?;
                let list_segments = |indices: &[usize]| {
                    let attach_hooks = indices.iter().filter_map(|index| hooks[*index].as_attach());
                    Vec::from_iter(attach_hooks.map(|hook| HookSegment::new(hook, &networks)))
                };
                let new = HookSegment::new(attach_hook, &networks);
                // A hook that adds settings to a link of this run moves nothing.
                if list_segments(&current).iter().any(|other| other.is_same(&new)) {
                    return Ok(());
                }

                let declared = declared.iter().filter(|hook| hook.target == attach_hook.target);
                let declared =
                    Vec::from_iter(declared.map(|hook| HookSegment::new(hook, &networks)));
                let chosen =
                    choose_hooks_replaced_by_new_hook(&new, &list_segments(&earlier), &declared);
                chosen.into_iter().map(|index| earlier[index]).collect()
            }
            // An interface has one shape.
            _ => earlier,
        };
        for index in predecessors {
            self.record.hooks[index].expired = true;
        }
        Ok(())
    }
}

/// Returns whether `hook` is in effect, and is the same command as `new` for one of its `targets`.
fn is_same_active_command_for_target(
    hook: &RecordedHook,
    new: &RecordedHook,
    targets: &[Target],
) -> bool {
    let is_same_command = match (&hook.request, &new.request) {
        (HookCommand::Attach(_), HookCommand::Attach(_)) => true,
        (HookCommand::Shape(old), HookCommand::Shape(new)) => old.ifname == new.ifname,
        _ => false,
    };
    let has_same_target = hook.target() == new.target()
        || hook.links.iter().any(|link| targets.contains(&link.target));
    !hook.expired && is_same_command && has_same_target
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::{AttachHook, HookSegment, choose_hooks_replaced_by_new_hook};
    use netpipe_registry::compose_hooks::HookTarget;

    fn build_hook(words: &str) -> AttachHook {
        AttachHook {
            target: HookTarget::Service("web".parse().unwrap()),
            args: words.split(' ').map(Into::into).collect(),
            exact: false,
            no_service: false,
        }
    }

    #[test]
    fn a_new_hook_replaces_other_tenants_or_else_the_first_undeclared_link() {
        let networks = [("a1", "acme"), ("a2", "acme"), ("e1", "emca")].map(|(name, tenant)| {
            let subnet = format!("10.{}.0.0/24", &name[1..]);
            let spec = from_value(json!({ "tenant": tenant, "subnets": [subnet] }));
            (name.parse().unwrap(), spec.unwrap())
        });

        // The new hook, the earlier hooks, the files' hooks, and the replaced ones.
        let table = "\
            -- net:e1       | -- br0,-- net:a1,-- net:a2         |                               | 1 2
            -- net:e1       | -- net:a1                          | --alias=a1 -- net:e1          | 0
            -- net:e1       | -- net:a1                          | -- net:e1,--ifname=x -- a1    |
            -- net:e1       | -- net:a1                          | -- net:a1                     | 0
            -- net:e1       | -- net:a1,-- net:a2                | -- net:$F,-- net:a2           | 0
            -- net:e1       | -- net:a1,-- net:a2                | -- net:$F,-- net:$B           | 0 1
            -- net:a2       | -- net:a1,-- br0                   |                               | 0
            --vlan=20 -- br0| --vlan=10 -- br0                   | --vlan=20 -- br0              | 0
            --vlan=20 -- br0| --vlan=10 -- br0                   | --vlan=$V -- br0              | 0
            --vlan=20 -- br0| --vlan=10 -- br0                   | --vlan=20 -- br0,--vlan=10 -- br0 |
            --vlan=20 -- a1 | --vlan=10 -- a1                    | --vlan=20 -- a1               | 0
            -- br2          | -- br0,-- br1,--alias=x -- br0     |                               | 0 2
            -- br2          | -- br0                             | -- br2,-- br$N                |
            -- br2          | -- br0,-- br1                      | -- br$N,-- br1                | 0
            --mtu=1400 -- a1| -- e1,-- net:a1,--in=none -- net:a1|                               | 1
            --mtu=1400 -- a1| -- net:e1,-- net:a1                | --mtu=1400 -- a1              |";
        for row in table.lines() {
            let columns = Vec::from_iter(row.split('|').map(str::trim));
            let hooks = [0, 1, 2]
                .map(|index| Vec::from_iter(columns[index].split_terminator(',').map(build_hook)));
            let [new, earlier, declared] = hooks.each_ref().map(|hooks| {
                Vec::from_iter(hooks.iter().map(|hook| HookSegment::new(hook, &networks)))
            });

            let chosen = choose_hooks_replaced_by_new_hook(&new[0], &earlier, &declared);
            let chosen = Vec::from_iter(chosen.iter().map(usize::to_string)).join(" ");
            assert_eq!(chosen, columns[3], "{row}");
        }
    }
}
