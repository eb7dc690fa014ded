//! The settings of a running broker, as served to `raftmq config show` and `raftmq config set`.
//!
//! To predict the values after a restart, this module assumes the same flags and environment
//! variables, and reads the configuration file again.
//!
//! Invariant: no response contains a secret key. The `bootstrap_user` setting, which holds the initial
//! super user's credentials, is omitted. So are the parse errors of an invalid configuration file,
//! which could quote its contents.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use raftmq_broker::{Config, Settings};
use raftmq_proto::names;
use raftmq_proto::raftmq::setting::Source;
use raftmq_proto::raftmq::{ListSettingsResponse, Setting};
use serde_json::Value;

use super::units::RateSetting;
use super::{BrokerSettings, ConfigArgs, Fields, fields, format_value};
use crate::exit::Failure;
use crate::logging;

/// The ids of the arguments whose values come from environment variables. Flatten it before the
/// settings struct, because clap removes values from the matches as it parses them.
#[derive(Clone, Debug, Default)]
pub struct EnvArgIds(BTreeSet<String>);

impl EnvArgIds {
    pub fn contains(&self, id: &str) -> bool {
        self.0.contains(id)
    }
}

impl FromArgMatches for EnvArgIds {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_variable = |id: &&str| matches.value_source(id) == Some(ValueSource::EnvVariable);
        let ids = matches.ids().map(|id| id.as_str()).filter(is_variable);
        Ok(Self(ids.map(str::to_owned).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for EnvArgIds {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// The only setting other than the log level that can be changed at run time.
const TRANSFER_RATE: &str = "recovery_bytes_per_second";

/// The settings of one broker in this process, with the source of each value.
#[derive(Debug)]
pub struct RuntimeSettings {
    /// The values from flags and environment variables.
    overrides: BrokerSettings,
    config_args: ConfigArgs,
    /// The settings at startup.
    settings: Vec<Setting>,
    transfer_rate: Arc<AtomicU64>,
}

impl RuntimeSettings {
    pub fn new(
        overrides: BrokerSettings,
        env_args: &EnvArgIds,
        config_args: ConfigArgs,
        config: &Config,
    ) -> Self {
        let in_file = BrokerSettings::default().with_file(&config_args).unwrap_or_default();
        let set = fields(&overrides);
        let in_file = fields(&in_file);
        let has =
            |fields: &Fields, key: &str| fields.get(key).is_some_and(|value| !value.is_null());
        let source = |key: &str| match (has(&set, key), has(&in_file, key)) {
            (true, _) if env_args.contains(key) => Source::Variable,
            (true, _) => Source::Flag,
            (false, true) => Source::File,
            (false, false) => Source::Default,
        };
        let setting = |(key, value): (&String, &Value)| Setting {
            key: key.clone(),
            value: format_value(value),
            source: source(key).into(),
            ..Setting::default()
        };
        let settings = fields(&BrokerSettings::from_config(config)).iter().map(setting).collect();
        Self {
            overrides,
            config_args,
            settings,
            transfer_rate: config.recovery_bytes_per_second.clone(),
        }
    }

    /// Creates the settings of a `raftmq dev` broker. The values that `dev` derives count as flags.
    pub fn for_dev(env_args: &EnvArgIds, config_args: ConfigArgs, config: &Config) -> Self {
        let defaults = fields(&BrokerSettings::from_config(&Config::default()));
        let in_file = BrokerSettings::default().with_file(&config_args).unwrap_or_default();
        let in_file = fields(&in_file);
        let mut overrides = fields(&BrokerSettings::from_config(config));
        overrides.retain(|key, value| {
            let stated = in_file.get(key).filter(|stated| !stated.is_null());
            stated.or(defaults.get(key)) != Some(&*value)
        });
        let overrides = serde_json::from_value(Value::Object(overrides)).unwrap_or_default();
        Self::new(overrides, env_args, config_args, config)
    }

    /// Returns the current state of a setting, given its state at startup.
    fn current(&self, initial: &Setting) -> Setting {
        let rate = RateSetting(self.transfer_rate.load(Relaxed)).to_string();
        if initial.key == TRANSFER_RATE && initial.value != rate {
            Setting { value: rate, source: Source::RunTime.into(), ..initial.clone() }
        } else {
            initial.clone()
        }
    }

    /// Returns the values that a restart would load, or the reason why it would fail.
    fn after_restart(&self) -> Result<Fields, Failure> {
        let file = self.config_args.config.as_ref().map(|file| file.display().to_string());
        let settings = self.overrides.clone().with_file(&self.config_args).map_err(|_| {
            let file = file.unwrap_or_default();
            let quoted_file = names::shell_quote(&file);
            Failure::usage(format!(
                "{file} is invalid; for details, run `raftmq broker --config {quoted_file} \
                 --print-config` on that machine"
            ))
        });
        let config = settings?.into_config()?;
        config.tls.check(raftmq_transport::Role::Broker)?;
        let mut values = fields(&BrokerSettings::from_config(&config));
        // An omitted cluster-wide setting changes nothing.
        let cluster_wide = raftmq_ops::settings::keys();
        values.retain(|key, _| {
            config.stated_keys.contains(key) || !cluster_wide.contains(&key.as_str())
        });
        Ok(values)
    }
}

/// Adds the description and the default value, which the help of the setting's flag contains.
fn with_help(setting: Setting, arguments: &Command) -> Setting {
    let argument = arguments.get_arguments().find(|argument| argument.get_id() == &setting.key);
    let help = argument.and_then(Arg::get_help).map(ToString::to_string).unwrap_or_default();
    let (description, default) = help.split_once(" [default: ").unwrap_or((&help, ""));
    Setting {
        description: description.to_owned(),
        default_value: default.strip_suffix(']').unwrap_or(default).to_owned(),
        is_changeable: [logging::LOG_LEVEL, TRANSFER_RATE].contains(&setting.key.as_str()),
        ..setting
    }
}

impl Settings for RuntimeSettings {
    fn list(&self) -> ListSettingsResponse {
        let (after, restart_problem) = match self.after_restart() {
            Ok(after) => (after, String::new()),
            Err(problem) => (Fields::new(), problem.to_string()),
        };
        let current = |initial: &Setting| {
            let mut setting = self.current(initial);
            let after = after.get(&initial.key).map_or_else(|| initial.value.clone(), format_value);
            setting.after_restart = Some(after).filter(|after| *after != setting.value);
            setting
        };
        let arguments = BrokerSettings::augment_args(Command::new("broker"));
        let settings = self.settings.iter().map(current).chain(logging::level());
        let settings = settings.map(|setting| with_help(setting, &arguments)).collect();
        ListSettingsResponse { settings, restart_problem }
    }

    fn restart_error(&self) -> Option<String> {
        self.after_restart().err().map(|error| error.to_string())
    }

    fn change(&self, key: &str, value: &str) -> Result<Setting, Box<dyn Error + Send + Sync>> {
        match key {
            logging::LOG_LEVEL => logging::set_level(value)?,
            TRANSFER_RATE => {
                self.transfer_rate.store(value.parse::<RateSetting>()?.0, Relaxed);
            }
            _ => {
                return Err(format!(
                    "{key:?} cannot be changed at run time, only {}, {TRANSFER_RATE} and the cluster-wide settings can; \
                     `raftmq config show` lists the others, which require a configuration change \
                     and a restart",
                    logging::LOG_LEVEL
                )
                .into());
            }
        }
        let changed = self.list().settings.into_iter().find(|setting| setting.key == key);
        Ok(changed.unwrap_or_default())
    }
}
