# The assertions of package-test.sh and container-test.sh. Source it after scripts/common.sh.
# shellcheck shell=bash

same() { [ "$2" = "$3" ] || fail "$1: expected '$2', found '$3'"; }

# await DESCRIPTION COMMAND...: retries the command for up to 180 s until it succeeds.
await() {
    local deadline=$((SECONDS + 180)) output
    until output=$("${@:2}" 2>&1); do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting until $1: $output"
        sleep 0.2
    done
}

# code_block FILE PATTERN: prints the first code block of a Markdown file that follows a line that matches PATTERN.
code_block() {
    awk -v pattern="$2" '$0 ~ pattern { found = 1 } found && /^```/ { if (code++) exit; next } code' "$1"
}
