//! In a Compose hook, a target is first a service of the hook's project.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::Context;
use netpipe_base::{Error, Result};
use netpipe_spec::{Target, listed};

/// The names of the containers of each service.
pub type ServiceContainers = BTreeMap<String, Vec<String>>;

impl Context {
    /// The context for a command that runs in a hook of a project with these services.
    #[must_use]
    pub fn with_services(&self, services: ServiceContainers) -> Self {
        Self {
            services: Rc::new(services),
            ..self.clone()
        }
    }

    /// The containers of the service that a target names; none if it names no service.
    pub fn expand_service(&self, target: &Target) -> Option<Vec<Target>> {
        let Target::Container(name) = target else {
            return None;
        };
        Some(
            self.services
                .get(name)?
                .iter()
                .cloned()
                .map(Target::Container)
                .collect(),
        )
    }

    /// The only container of a service. Any other target stays as it is.
    pub fn resolve_service(&self, target: &Target) -> Result<Target> {
        match self.expand_service(target).as_deref() {
            None => Ok(target.clone()),
            Some([only]) => Ok(only.clone()),
            Some([]) => Err(
                Error::not_found(format!("service `{target}` has no container"))
                    .hint(format!("start it: docker compose up -d {target}")),
            ),
            Some(several) => Err(Error::usage(format!(
                "service `{target}` has several containers"
            ))
            .hint(format!("specify one of them: {}", listed(several)))),
        }
    }
}
