//! `raftmq user`: manages the users that clients and admin commands authenticate as.

use clap::Subcommand;
use raftmq_client::Admin;
use raftmq_ops::ResponseJson;
use raftmq_proto::names;
use raftmq_proto::raftmq::{
    CreateUserRequest, DeleteUserRequest, ListUsersRequest, People, Secret, UpdateUserRequest, User,
};
use raftmq_proto::rpc;
use rand::RngExt;
use rand::distr::Alphanumeric;

use super::ReadArgs;
use crate::config::SecretString;
use crate::exit::Failure;
use crate::output::{OutputArgs, Table};

/// The length of a generated secret key, in characters.
const SECRET_KEY_LEN: usize = 32;

pub const AFTER_HELP: &str = "\
Examples:
  raftmq user create admin --super         prints a secret key; the first user must be a super user
  raftmq user create orders --secret-key @secret.txt
  raftmq policy create orders --resources 'Topic:orders*' --actions Pub
  raftmq user rotate-key orders            prints a new secret key; the previous one stays valid
  raftmq user retire-key orders            revokes the previous key
  raftmq user update orders --disabled true
  raftmq user update admin --people group:sre    sign-in through a proxy
  raftmq user list

If brokers run with --require-auth, all commands authenticate with these variables:
  export RAFTMQ_ACCESS_KEY=admin RAFTMQ_SECRET_KEY=...
Until a super user exists, this command can create one without credentials on a broker's machine.";

#[derive(Subcommand)]
pub enum UserCommand {
    /// Create a user
    Create {
        /// User name, which is also the access key: up to 64 letters, digits and % | - _
        name: String,
        /// Secret key of 6 to 256 bytes, or @FILE to read it from a file [default: generated and
        /// printed]
        #[arg(long, value_name = "KEY")]
        secret_key: Option<SecretString>,
        /// Create a super user, who has all permissions
        #[arg(long = "super")]
        is_super: bool,
    },
    /// Update a user; omitted settings keep their values
    Update {
        /// User to update
        name: String,
        /// New secret key, or @FILE to read it from a file; all other keys stop working
        #[arg(long, value_name = "KEY")]
        secret_key: Option<SecretString>,
        /// Whether the user is a super user, who has all permissions
        #[arg(long = "super", value_name = "BOOL")]
        is_super: Option<bool>,
        /// Whether the user is disabled and cannot authenticate
        #[arg(long, value_name = "BOOL")]
        disabled: Option<bool>,
        /// Who acts as this user behind the sign-in proxy, as person:NAME or group:NAME; may be
        /// repeated, and '' removes all
        #[arg(long, value_name = "NAME")]
        people: Option<Vec<String>>,
    },
    /// Give a user a new secret key, and keep the previous key valid until `retire-key`
    RotateKey {
        /// User whose key to rotate
        name: String,
        /// New secret key, or @FILE to read it from a file [default: generated and printed]
        #[arg(long, value_name = "KEY")]
        secret_key: Option<SecretString>,
    },
    /// End a rotation: revoke the previous secret key, and the clients and sessions that use it
    RetireKey {
        /// User whose previous key to revoke
        name: String,
    },
    /// List the users that you manage
    List {
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Delete a user and its policies
    Delete {
        /// User to delete
        name: String,
    },
}

pub(crate) async fn run(
    command: UserCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        UserCommand::Create { name, secret_key, is_super } => {
            names::validate_user(&name).map_err(Failure::usage)?;
            let generated = secret_key.is_none().then(generate_secret_key);
            let given = secret_key.as_ref().map(SecretString::read).transpose()?;
            let secret = generated.clone().or(given).map(|key| Secret { key });
            let request = CreateUserRequest { name, secret, is_super, disabled: false };
            let user = admin.call(request, rpc::CREATE_USER).await?;
            let mut json = ResponseJson::of_change(&admin, &user);
            if let Some(key) = &generated {
                json = json.with("secret_key", key.as_str());
            }
            output.print(&json, |_| created_text(&user, generated.as_deref()))
        }
        UserCommand::Update { name, secret_key, is_super, disabled, people } => {
            let secret = secret_key.as_ref().map(SecretString::read).transpose()?;
            let secret = secret.map(|key| Secret { key });
            let people = people.map(|names| People { names: super::without_empty(names) });
            let request = UpdateUserRequest {
                name,
                secret,
                is_super,
                disabled,
                people,
                ..Default::default()
            };
            let user = admin.call(request, rpc::UPDATE_USER).await?;
            output.print_change(&admin, &user, |user| format!("user {} is updated", user.name))
        }
        UserCommand::RotateKey { name, secret_key } => {
            rotate_key(&admin, output, name, secret_key).await
        }
        UserCommand::RetireKey { name } => {
            let request =
                UpdateUserRequest { name, keep_previous_key: Some(false), ..Default::default() };
            let user = admin.call(request, rpc::UPDATE_USER).await?;
            output.print_change(&admin, &user, |user| {
                format!("only the newest key of user {} is valid", user.name)
            })
        }
        UserCommand::List { read } => {
            let request = ListUsersRequest { local: read.local };
            let admin = read.scoped_admin(&admin).await?;
            let listed = admin.call(request, rpc::LIST_USERS).await?;
            output.print_response(&listed, |listed| list_text(&listed.users))
        }
        UserCommand::Delete { name } => {
            let request = DeleteUserRequest { name: name.clone() };
            let deleted = admin.call(request, rpc::DELETE_USER).await?;
            output.print_change(&admin, &deleted, |_| {
                format!("user {name} is deleted, with its policies")
            })
        }
    }
}

async fn rotate_key(
    admin: &Admin,
    output: OutputArgs,
    name: String,
    secret_key: Option<SecretString>,
) -> Result<(), Failure> {
    let generated = secret_key.is_none().then(generate_secret_key);
    let given = secret_key.as_ref().map(SecretString::read).transpose()?;
    let secret = generated.clone().or(given).map(|key| Secret { key });
    let request =
        UpdateUserRequest { name, secret, keep_previous_key: Some(true), ..Default::default() };
    let user = admin.call(request, rpc::UPDATE_USER).await?;
    let mut json = ResponseJson::of_change(admin, &user);
    let outcome = if user.secret_changed { "has a new key" } else { "already has this key" };
    let mut text = format!("user {} {outcome}", user.name);
    if let Some(key) = &generated {
        json = json.with("secret_key", key.as_str());
        text += &format!("\n  secret key  {key}   (not shown again)");
    }
    if user.has_previous_key {
        let retire = names::command_line("user retire-key", &user.name, "");
        text += &format!("\nthe previous key is valid until you run: {retire}");
    }
    output.print(&json, |_| text)
}

pub(super) fn generate_secret_key() -> String {
    rand::rng().sample_iter(Alphanumeric).take(SECRET_KEY_LEN).map(char::from).collect()
}

fn created_text(user: &User, generated_key: Option<&str>) -> String {
    let key = generated_key.map_or_else(String::new, |key| {
        format!("\n  access key  {}\n  secret key  {key}   (not shown again)", user.name)
    });
    let next = if user.is_super {
        "this super user has all permissions".to_owned()
    } else {
        format!(
            "grant permissions with: {}",
            names::command_line("policy create", &user.name, "--help")
        )
    };
    format!("user {} is created{key}\n{next}", user.name)
}

fn list_text(users: &[User]) -> String {
    Table::new(users)
        .column("USER", |user| &user.name)
        .column("TYPE", |user| if user.is_super { "Super" } else { "Normal" })
        .column("STATUS", |user| if user.disabled { "disabled" } else { "enabled" })
        .column(">KEYS", |user| 1 + usize::from(user.has_previous_key))
        .column(">POLICIES", |user| user.policies.len())
        .column("PEOPLE", |user| user.people.join(","))
        .text_or("there are no users")
}
