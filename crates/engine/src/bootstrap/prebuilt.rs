//! The default objects that are the same in every cluster with controllers, as a finished state.
//!
//! A driver that starts many clusters builds it once. The leader then creates only the rest.

use std::sync::Arc;

use coracle_api::resources::{
    CLUSTER_ROLES, FLOW_SCHEMAS, INGRESS_CLASSES, PRIORITY_CLASSES, PRIORITY_LEVEL_CONFIGURATIONS,
    RUNTIME_CLASSES,
};
use coracle_api::{GroupResource, ObjectKey};
use coracle_apiserver::{Next, RequestMachine, Resume, ServerOptions};
use coracle_base::{Instant, Now, Rng, Timestamp};
use coracle_controllers::{Action, Context, PodIndex, Refusals};
use coracle_store::{Entry, Store, StoreOptions, View};

use crate::leader::{ROLE_AGGREGATION, SERVER, request_of};

/// The resources whose default objects depend on no option. The bindings are left out, because
/// drivers take them as the sign that the bootstrap has finished.
const RESOURCES: [GroupResource; 6] = [
    CLUSTER_ROLES,
    FLOW_SCHEMAS,
    INGRESS_CLASSES,
    PRIORITY_CLASSES,
    PRIORITY_LEVEL_CONFIGURATIONS,
    RUNTIME_CLASSES,
];
/// The seed of the objects' UIDs. It is one that no test is likely to give its cluster.
const SEED: u64 = 0x7072_6562_7569_6c74;

/// Returns a state for [`crate::ControlPlane::starting_from`], with objects created at `wall`.
pub fn prebuilt_state(wall: Timestamp) -> View {
    let mut builder = Builder {
        store: Store::new(StoreOptions::default()),
        options: Arc::default(),
        rng: Rng::seeded(SEED),
        now: Now {
            mono: Instant::ZERO,
            wall,
        },
    };
    for action in super::missing(&builder.store.view(), &builder.options) {
        if RESOURCES.contains(&action.target().resource) {
            builder.execute(SERVER, action);
        }
    }
    builder.aggregate_roles();
    builder.store.view()
}

struct Builder {
    store: Store,
    options: Arc<ServerOptions>,
    rng: Rng,
    now: Now,
}

impl Builder {
    /// Passes an action through the API server, as a leader would.
    fn execute(&mut self, user: &str, action: Action) {
        let view = self.store.view();
        let request = request_of(&view.registry(), user, action).expect("the kind is built in");
        let mut machine = RequestMachine::new(Arc::clone(&self.options), request, self.rng.fork());
        let Next::Propose(transaction) = machine.advance(&view, self.now, Resume::Start) else {
            unreachable!("a default object is valid");
        };
        let entry = Entry {
            time: self.now.wall,
            transactions: vec![transaction],
        };
        for result in self.store.apply(0, &entry) {
            result.expect("nothing else writes to this store");
        }
    }

    fn aggregate_roles(&mut self) {
        let mut controllers = coracle_controllers::all("", &mut self.rng).into_iter();
        let controller = controllers.find(|controller| controller.name() == ROLE_AGGREGATION);
        let mut controller = controller.expect("roles are aggregated");
        // Each of these includes the one before it.
        for name in ["view", "edit", "admin"] {
            let view = self.store.view();
            let context = Context {
                view: &view,
                pods: &PodIndex::default(),
                now: self.now,
                refusals: &Refusals::default(),
            };
            let outcome = controller.reconcile(context, &ObjectKey::new(CLUSTER_ROLES, "", name));
            for action in outcome.actions {
                self.execute(ROLE_AGGREGATION, action);
            }
        }
    }
}
