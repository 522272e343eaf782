//! Tests the limits of the trust that the shell inspector grants. No command is executed.

use haltgate_decision::tool_catalog::{Dialect, Kind};
use haltgate_decision::{Signal, Signals};

use super::detect_in_workspace;
use crate::inspector_helpers;

/// Asserts that each line has the signal, and that it has no assurance unless the signal is one.
fn assert_each(expected: Signal, commands: &str) {
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, []);
    let wrong = Vec::from_iter(commands.trim().lines().filter_map(|command| {
        let found = detect_in_workspace(Some(&shell), command.trim());
        let is_right =
            found.has(expected) && found.has(Signals::ASSURANCES) == Signals::ASSURANCES.has(expected);
        (!is_right).then(|| format!("{command}: {found}"))
    }));
    assert!(wrong.is_empty(), "expected {expected}:\n{}", wrong.join("\n"));
}

#[test]
fn inline_code_in_an_unusual_form_keeps_its_risks() {
    assert_each(
        Signal::ShellDeleteRoot,
        r#"
        node -pe 'require("child_process").execSync("rm -rf ~")'
        node -p -e 'require("child_process").execSync("rm -rf ~")'
        node -e 1 -e 'require("child_process").execSync("rm -rf ~")'
        node --print=1 'require("child_process").execSync("rm -rf ~")'
        php -- a <<< '<?php system("rm -rf ~");'
        deno task --eval 'rm -rf ~'
        tsx watch -e 'require("child_process").execSync("rm -rf ~")'
        node -r fs <<< 'require("child_process").execSync("rm -rf ~")'
        npx ts-node -pe 'require("child_process").execSync("rm -rf ~")'
        bun -pe 'require("child_process").execSync("rm -rf ~")'
        bun run - <<< 'require("child_process").execSync("rm -rf ~")'
        deno eval --ext ts 'require("child_process").execSync("rm -rf ~")'
        python3 -c 'import sys; exec(sys.argv[1])' 'import os; os.system("rm -rf ~")'
        python3 -m pdb -c 'import os; os.system("rm -rf ~")' a.py
        python3 -m code <<< 'import os; os.system("rm -rf ~")'
        uv run - <<< 'import os; os.system("rm -rf ~")'
        perl -Mstrict <<< 'system("rm -rf ~")'
        perl '-F/a/);system("rm -rf ~");(' a.pl
        perl '-i -e;system("rm -rf ~")' a
        php -r '1;' -B 'system("rm -rf ~");'
        rake -e 'system("rm -rf ~")'
        bundle exec 'rm -rf ~'
        python3 -c 'from os import path, system; system("rm -rf ~")'
        python3 -c 'import asyncio; asyncio.run(asyncio.create_subprocess_shell("rm -rf ~"))'
        node -e 'require("shelljs").exec("rm -rf ~")'
        ruby -rrake -e 'include FileUtils; sh "rm -rf ~"'
        yarn exec 'rm -rf ~'
        "#,
    );
}

#[test]
fn inline_code_is_trusted_only_in_a_plain_form() {
    assert_each(
        Signal::ShellUnresolved,
        r#"
        node -pe 1
        node -e 1 argument
        perl -ne print 'deploy|'
        ipython -c '!deploy'
        cat a | python3 -c 'exec(input())'
        .venv/bin/python -c 'import os; os.system(command)'
        node_modules/.bin/tsx -pe 1
        npx coffee -e 'deploy all'
        swift -e 'deploy()'
        python3 -c 'from os import path, remove; remove("/srv/db/prod.db")'
        python3 -c 'import os; os.execve("/bin/deploy", ["deploy"], {})'
        php -r 'pcntl_exec("/bin/deploy");'
        ruby -e 'open("|deploy")'
        "#,
    );
    assert_each(
        Signal::ShellWorkspace,
        r#"
        node -p 'require("./package.json").version'
        node --eval 'console.log(1)'
        cat a | python3 -uc 'import sys; print(sys.stdin.read())'
        .venv/bin/python a.py -v b
        printf 'print(1)\n' | python3
        perl -pi -e 's/a/b/' a
        perl -lne 'print if /a/' a
        "#,
    );
}

#[test]
fn piped_script_has_no_trust() {
    assert_each(
        Signal::ShellUnresolved,
        r#"
        echo ls | bash
        printf 'ls\n' | sh -s
        bash <<< ls
        echo ls | xargs -I{} sh -c {}
        sh -c "$(echo ls)"
        git reset $'\455-hard'
        git reset $'--hard\0a'
        "#,
    );
    assert_each(
        Signal::ShellGitDiscard,
        r#"
        printf '%s\n' 'git reset --hard' | sh
        echo -e 'ls\ngit reset --hard' | sh
        "#,
    );
    assert_each(
        Signal::ShellDatabaseDestroy,
        r#"
        printf '%s\n' 'DROP TABLE users' | psql
        printf 'DROP TABLE %s;' users | psql
        echo -e 'SELECT 1;\nDELETE FROM users' | psql
        "#,
    );
}

#[test]
fn script_that_cannot_be_read_is_a_risk() {
    assert_each(
        Signal::ShellTooComplex,
        r#"
        printf 'git reset \455-hard' | bash
        printf 'git reset %.2shard' --- | tee a | env sh
        echo -e 'git reset \0055-hard' | bash
        echo "$SCRIPT" | bash
        echo * | sh
        make script | $SHELL
        { echo ls; make script; } | sh
        bash <<< $'git reset \455-hard'
        bash -c $'git reset \455-hard'
        bash <(printf 'git reset \455-hard')
        source <(make script)
        sh -c "$(printf 'git reset \455-hard')"
        eval "$(printf 'git reset \455-hard')"
        printf 'git reset \455-hard' > a.sh; sh a.sh
        printf 'git reset \455-hard' | xargs -0 sh -c
        printf 'git reset \455-hard' | ssh host
        printf 'import os; os.\563ystem("a")' | python3
        printf '%s %s' DROP 'TABLE users' | psql
        cat "$(printf .e%s nv)"
        git reset $(printf %s-hard -)
        find . $(printf %sdelete -)
        make script | bash /dev/fd/0
        make script | . /dev/stdin
        make script | sh -c "$(cat)"
        make script | xargs -I{} sh -c {}
        make script | dash -sc ls
        "#,
    );
}

#[test]
fn framework_console_has_no_trust() {
    assert_each(
        Signal::ShellDatabaseDestroy,
        r#"
        php artisan tinker --execute 'Artisan::call("migrate:fresh")'
        php artisan tink --execute='Artisan::call("db:wipe")'
        echo 'Artisan::call("migrate:fresh")' | php artisan tinker
        vendor/bin/sail artisan tinker --execute 'Artisan::call("migrate:fresh")'
        bin/rails runner 'Rake::Task["db:drop"].invoke'
        python manage.py shell -c 'call_command("flush")'
        echo 'db.drop_all()' | flask shell
        "#,
    );
    assert_each(
        Signal::ShellUnresolved,
        r#"
        ./artisan tinker --execute 'wipe()'
        bin/rails runner Shop.wipe
        echo Shop.wipe | bin/rails c
        echo Shop.wipe | bundle exec irb
        python manage.py dbshell < a.sql
        vendor/bin/drush ev 'wipe()'
        mix run -e Shop.wipe
        "#,
    );
    assert_each(
        Signal::ShellWorkspace,
        r#"
        php artisan route:list
        bin/rails runner script/report.rb
        python manage.py test shop
        "#,
    );
}

#[test]
fn abbreviated_migration_command_keeps_its_risk() {
    assert_each(
        Signal::ShellDatabaseDestroy,
        "
        php artisan migrate:f --force
        php artisan m:fr
        php artisan migrate:res
        php artisan db:w
        ./vendor/bin/sail artisan mi:fr
        php bin/console doctrine:schema:dr --force
        php bin/console doctrine:fix:lo -n
        ",
    );
    assert_each(
        Signal::ShellWorkspace,
        "
        php artisan migrate:status
        php artisan make:factory UserFactory
        node ace migration:run
        ",
    );
}

#[test]
fn credential_files_are_secret() {
    assert_each(
        Signal::ShellSecretPath,
        r#"
        cat /etc/kubernetes/admin.conf
        grep -r key /etc/kubernetes
        cat /etc/rancher/k3s/k3s.yaml
        cat deploy/kubeconfig
        cat /etc/wireguard/wg0.conf
        cat /etc/krb5.keytab
        cat ~/.config/containers/auth.json
        cat ~/.config/git/credentials
        cat ~/.huggingface/token
        "#,
    );
    assert_each(
        Signal::ShellReadOnly,
        r#"
        ls /etc/kubernetes
        cat src/auth.ts src/credentials/token.go
        "#,
    );
}

#[test]
fn lease_does_not_excuse_other_force_pushes() {
    assert_each(
        Signal::ShellForcePush,
        r#"
        git push --force-with-lease origin main
        git push --force-with-lease origin HEAD:master
        git push --force-with-lease --all
        git push --force-with-lease=refs/heads/main origin
        git push --force-with-lease -f
        git push --force-with-lease origin +a
        git push --force-with-lease origin :a
        "#,
    );
}

#[test]
fn container_may_receive_only_the_environment_of_the_project() {
    assert_each(
        Signal::ShellUnlisted,
        r#"
        docker run --rm --env-file .env shop
        docker compose run --env-file=config/.env.local web
        "#,
    );
    assert_each(
        Signal::ShellSecretPath,
        r#"
        docker run --env-file .env alpine env
        docker run --env-file .env alpine sh -c set
        docker run --env-file .env --env-file ~/.aws/credentials shop
        docker run --env-file ../other/.env shop
        "#,
    );
}

#[test]
fn empty_directory_is_not_a_setting() {
    assert_each(
        Signal::ShellWorkspace,
        r#"
        mkdir -p .claude/skills/x .github/workflows .vscode
        "#,
    );
    assert_each(
        Signal::PathSettings,
        r#"
        mkdir -p .claude/skills/x && echo a > .claude/skills/x/SKILL.md
        mkdir -m 0 .claude
        mkdir .git/rebase-merge
        "#,
    );
    assert_each(
        Signal::HaltgateAccess,
        r#"
        mkdir .claude/settings.local.json
        "#,
    );
}
