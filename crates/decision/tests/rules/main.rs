//! Every rule of the order: facts in, verdict, reason and rule out.

mod edge;
mod observe_mode;
mod precedence;
mod sample;
mod transition;
