//! Defines `obelysk pool`. The pool's crate has the payments beside its own `pool` command, and
//! this module lists both as one group.

use clap::{ArgMatches, Command, FromArgMatches, Subcommand};
use obelysk_pool::command::{Invocation, PoolCommand, ShieldedCommand};

/// The name under which [`Invocation`] has the subcommands of [`PoolCommand`].
const GROUP: &str = "pool";

/// A parsed subcommand of `pool`.
#[derive(Debug)]
pub(crate) struct PoolInvocation(pub Box<Invocation>);

impl FromArgMatches for PoolInvocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let name = matches.subcommand_name().unwrap_or_default();
        let invocation = if PoolCommand::has_subcommand(name) {
            let command = PoolCommand::from_arg_matches(matches)?;
            Invocation::new(ShieldedCommand::Pool(command), None)
        } else {
            Invocation::from_arg_matches(matches)?
        };
        Ok(Self(Box::new(invocation)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Subcommand for PoolInvocation {
    fn augment_subcommands(group: Command) -> Command {
        let defined = Invocation::augment_subcommands(Command::new(GROUP));
        let subcommands = defined.get_subcommands().flat_map(|command| {
            if command.get_name() == GROUP {
                command.get_subcommands().collect()
            } else {
                vec![command]
            }
        });
        // The two lists were numbered separately, so help would interleave them.
        let numbered = subcommands
            .enumerate()
            .map(|(index, command)| command.clone().display_order(index));
        group.subcommands(numbered)
    }

    fn augment_subcommands_for_update(group: Command) -> Command {
        Self::augment_subcommands(group)
    }

    fn has_subcommand(name: &str) -> bool {
        name != GROUP && Invocation::has_subcommand(name) || PoolCommand::has_subcommand(name)
    }
}
