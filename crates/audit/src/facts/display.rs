//! Values of facts in words.

use decision::facts::{Mode, Shortfall};
use decision::policy::Hits;
use decision::{
    BudgetFacts, Digest, HaltScope, HitlRule, Labels, NanoUsd, PerBillion, ProbabilisticDraw, Rule, RuleSet,
    Signals, Status, Terminal, Transition, Keyword,
};

pub(super) trait Shown {
    fn shown(&self) -> String;
}

impl<T: Shown> Shown for Option<T> {
    fn shown(&self) -> String {
        self.as_ref().map_or_else(|| "none".to_owned(), T::shown)
    }
}

impl<T: Shown> Shown for Vec<T> {
    fn shown(&self) -> String {
        self.iter().map(T::shown).collect::<Vec<_>>().join(", ")
    }
}

/// A row reads: types, and what is shown of a value of them.
macro_rules! shown {
    ($($($type:ty),+ => |$it:ident| $words:expr;)*) => {$($(
        impl Shown for $type {
            fn shown(&self) -> String {
                let $it = self;
                $words.to_string()
            }
        }
    )+)*};
}

shown! {
    &str, String, u32, u64, Digest, HaltScope, Shortfall, Terminal, Signals, Labels, Keyword => |it| it;
    Hits => |it| match it.unevaluable {
        0 => places(it.matching),
        unjudged => format!("{} unjudged {}", places(it.matching), places(unjudged)),
    };
    bool => |it| if *it { "yes" } else { "no" };
    NanoUsd => |it| format_args!("{it} USD");
    // Billionths of a whole are written like those of a dollar.
    PerBillion => |it| NanoUsd::new(it.parts().into());
    BudgetFacts => |it| format_args!("{} of {} USD left", it.available, it.initial);
    ProbabilisticDraw => |it| format_args!("{} of 2^32, jitter {}", it.drawn, it.jitter.shown());
    Rule => |it| format_args!("{it:?}");
    RuleSet => |it| Vec::from_iter(Rule::ALL.iter().copied().filter(|rule| it.contains(*rule))).shown();
    Mode => |it| match it {
        Mode::Enforce => "enforce",
        Mode::Observe => "observe",
    };
    HitlRule => |it| match it {
        HitlRule::Never => "never".to_owned(),
        HitlRule::OnDeny => "on deny".to_owned(),
        HitlRule::OnThreshold(part) => format!("at {} of the budget and below", part.shown()),
        HitlRule::Always => "always".to_owned(),
    };
    Status => |it| match it {
        Status::Active => "active",
        Status::Paused { decided: true, .. } => "paused, and a person has decided",
        Status::Paused { is_pending_call: true, .. } => "paused for this call",
        Status::Paused { .. } => "paused",
        Status::Terminated => "terminated",
        Status::Stale => "stale",
    };
    Transition => |it| format_args!(
        "{} of nonce {}, arguments {}; successor: nonce {}, arguments {}; over: {}",
        it.decision,
        it.original_nonce.shown(),
        it.original_digest.shown(),
        it.successor_nonce.shown(),
        it.successor_digest.shown(),
        it.terminal.shown(),
    );
}

/// The places of rules in their guard, counted from 0.
fn places(bits: u64) -> String {
    format!(
        "{:?}",
        Vec::from_iter((0..u64::BITS).filter(|place| bits >> place & 1 == 1))
    )
}
