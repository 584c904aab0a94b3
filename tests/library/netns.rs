//! A thread enters a network namespace, and returns to its own.

use netpipe_sys::netns::{Netns, create_unnamed};

use crate::support::Host;

#[test]
fn run_inside_returns_to_the_original_namespace() {
    let other = |name| Netns::from_fd(create_unnamed().unwrap(), name).unwrap();
    let (first, second) = (other("first"), other("second"));
    Host::new().namespaces().run(|| {
        assert!(!first.is_current().unwrap());
        for _ in 0..2 {
            let all_inside = first.run_inside(|| {
                // The second visit uses what the first one has cached.
                let visits = [(); 2].map(|()| second.run_inside(|| second.is_current().unwrap()));
                visits.iter().all(|inside| *inside.as_ref().unwrap()) && first.is_current().unwrap()
            });
            assert!(all_inside.unwrap());
            assert!(!first.is_current().unwrap() && !second.is_current().unwrap());
        }
    });
}

#[test]
fn run_inside_returns_to_the_original_namespace_after_a_panic() {
    let other = Netns::from_fd(create_unnamed().unwrap(), "other").unwrap();
    Host::new().namespaces().run(|| {
        let visit = std::panic::AssertUnwindSafe(|| other.run_inside(|| panic!("on purpose")));
        assert!(std::panic::catch_unwind(visit).is_err());
        assert!(!other.is_current().unwrap());
        assert!(other.run_inside(|| other.is_current().unwrap()).unwrap());
    });
}
