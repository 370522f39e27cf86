//! Rules about pods and Jobs on which the API server, the controllers and the node must agree.

pub mod cron;
pub mod indexes;
pub mod pod;
pub mod taint;
