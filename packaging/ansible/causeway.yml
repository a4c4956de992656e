# Deploys a federation on machines that have Causeway's package. docs/automation.md explains the inventory.
# The script agent.sh checks the files, reloads or restarts the agents, and puts the previous files back if that fails.
- name: Check the inventory
  hosts: causeway_servers:causeway_clients
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Make sure that a client's services are in causeway_services
      when: "'causeway_clients' in group_names"
      ansible.builtin.assert:
        that: "'services' not in causeway_settings | default({})"
        fail_msg: >-
          Nothing was changed, because causeway_settings of {{ inventory_hostname }} has the key services.
          Move them to causeway_services, from which the machine's token gets its rights.
        quiet: true

    - name: Make sure that a server's exports are in one place
      when: "'causeway_servers' in group_names and causeway_exports is defined"
      ansible.builtin.assert:
        that: "'exports' not in causeway_settings | default({})"
        fail_msg: >-
          Nothing was changed, because causeway_settings of {{ inventory_hostname }} has the key exports,
          and causeway_exports is set too. Keep only one of them.
        quiet: true

- name: Generate the directories of the datacenters
  hosts: causeway_servers
  gather_facts: false
  run_once: true
  any_errors_fatal: true
  tasks:
    - name: Find the servers that are installed, even outside --limit
      delegate_to: "{{ item }}"
      become: true
      ansible.builtin.script: { cmd: agent.sh describe-server, executable: /bin/bash }
      environment: { DIRECTORY: "/etc/causeway/{{ hostvars[item].causeway_datacenter }}" }
      loop: "{{ groups.causeway_servers }}"
      register: survey
      ignore_unreachable: true
      # Without this, run_once ends the run at an unreachable machine all the same.
      ignore_errors: true
      check_mode: false
      changed_when: false

    - name: Make sure that each reachable server has answered
      vars:
        silent: "{{ survey.results | rejectattr('unreachable', 'defined') | select('failed') | map(attribute='item') | list }}"
      ansible.builtin.assert:
        that: silent | length == 0
        fail_msg: Nothing was changed, because the previous task failed on {{ silent | join(', ') }}. Correct the error that it shows.
        quiet: true

    - name: Note them, with the healthy ones first
      vars:
        answers: "{{ survey.results | rejectattr('unreachable', 'defined') | list }}"
      ansible.builtin.set_fact:
        unreachable_servers: "{{ survey.results | selectattr('unreachable', 'defined') | map(attribute='item') | list }}"
        installed_servers: >-
          {{ (answers | selectattr('stdout', 'search', 'Server: healthy') | list
              + answers | selectattr('stdout', 'search', 'Server: installed') | list) | map(attribute='item') | list }}

    - name: Create the federation, unless it exists
      when: installed_servers | length == 0 and (causeway_generated ~ '/' ~ causeway_datacenter ~ '/server.json') is not file
      block:
        - name: Make sure that no server has one
          ansible.builtin.assert:
            that: unreachable_servers | length == 0
            fail_msg: >-
              No federation was created, because {{ unreachable_servers | join(', ') }} cannot be reached, and may belong to one.
            quiet: true

        - name: Make a private place for the directories
          delegate_to: localhost
          become: false
          ansible.builtin.file: { path: "{{ causeway_generated }}", state: directory, mode: "0700" }

        - name: Create them
          delegate_to: localhost
          become: false
          ansible.builtin.command:
            cmd: causeway federation create {{ causeway_create }}
            chdir: "{{ causeway_generated }}"

- name: Prepare the servers, start those that are stopped, and reload new exports
  hosts: causeway_servers
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    source: "{{ causeway_generated }}/{{ causeway_datacenter }}"
    has_source: "{{ (source ~ '/server.json') is file }}"
    directory: /etc/causeway/{{ causeway_datacenter }}
    peers: >-
      {{ installed_servers | map('extract', hostvars) | selectattr('causeway_datacenter', 'eq', causeway_datacenter)
         | map(attribute='inventory_hostname') | list }}
  environment: &server_environment
    DIRECTORY: /etc/causeway/{{ causeway_datacenter }}
    STATE: /var/lib/causeway-playbook
    SERVERS: "{{ groups.causeway_servers | map('extract', hostvars, 'causeway_datacenter') | select('eq', causeway_datacenter) | list | length }}"
    TIMEOUT: "{{ causeway_health_timeout | default(120) }}"
  tasks:
    - name: Make sure that the datacenter's files exist
      ansible.builtin.assert:
        that: has_source | bool or peers | length > 0
        fail_msg: >-
          Neither a reachable server of {{ causeway_datacenter }} nor {{ source }} has that datacenter's files. Restore its configuration from a
          backup, on one server or there. For a new datacenter, follow "Add a datacenter" in docs/deploying.md on one of its servers.
        quiet: true

    - name: Make the configuration directory
      ansible.builtin.file: { path: "{{ directory }}", state: directory, owner: causeway, group: causeway, mode: "0750" }

    - &make_state
      name: Make a place for files that are not yet in effect
      ansible.builtin.file: { path: /var/lib/causeway-playbook/wanted, state: directory, mode: "0700" }

    # Settings and services may have tokens, which --diff would print. agent.sh relies on the layout of to_nice_json.
    - name: Write the exports and your own settings
      ansible.builtin.copy:
        content: "{{ causeway_settings | default({}) | combine({'exports': causeway_exports} if causeway_exports is defined else {}) | to_nice_json }}"
        dest: /var/lib/causeway-playbook/wanted/settings.json
        owner: causeway
        mode: "0600"
      diff: false

    # The generated files may be from before a rotation, so those of a running server come first.
    - name: Set up a new server
      when: not ansible_check_mode and inventory_hostname not in peers
      block:
        - name: Export the files of its datacenter
          delegate_to: "{{ (peers + ['localhost']) | first }}"
          become: "{{ peers | length > 0 }}"
          ansible.builtin.shell:
            cmd: set -o pipefail; causeway export-config {{ (directory if peers else source) | quote }} - | base64
            executable: /bin/bash
          register: exported
          changed_when: false
          failed_when: false
          no_log: true

        - name: Show why they were not exported
          when: exported.rc != 0
          ansible.builtin.fail: { msg: "{{ (peers + ['localhost']) | first }}: {{ exported.stderr }}" }

        - name: Store them
          ansible.builtin.copy: { content: "{{ exported.stdout }}", dest: /var/lib/causeway-playbook/exported, mode: "0600" }
          no_log: true

        - name: Install them, and start the server
          ansible.builtin.script: { cmd: agent.sh set-up-server, executable: /bin/bash }

    - name: Copy the unit
      ansible.builtin.copy:
        src: "{{ source if has_source | bool else directory }}/causeway.service"
        remote_src: "{{ not has_source | bool }}"
        dest: /var/lib/causeway-playbook/wanted/
        mode: "0644"

    - name: Check the settings
      ansible.builtin.script: { cmd: agent.sh check, executable: /bin/bash }
      <<: &step
        register: step
        changed_when: "'Changed:' in step.stdout"

    - name: Start the server if it is stopped
      ansible.builtin.script: { cmd: agent.sh start-server, executable: /bin/bash }
      <<: *step

    # A reload costs no quorum, so all servers do it together, and none waits for a healthy datacenter.
    - name: Reload the server if only its exports or imports have changed
      ansible.builtin.script: { cmd: agent.sh reload-server, executable: /bin/bash }
      <<: *step

    - name: Start the server at boot
      ansible.builtin.systemd_service: { name: causeway, enabled: true }

    - &firewall_rule
      name: Add or remove the firewall rule for connections to other datacenters
      when: causeway_reach is defined
      ansible.builtin.systemd_service:
        name: causeway-reach
        enabled: "{{ causeway_reach | bool }}"
        state: "{{ 'started' if causeway_reach | bool else 'stopped' }}"

    - name: Schedule or end the backups
      when: causeway_backups is defined
      ansible.builtin.systemd_service:
        name: causeway-backup@{{ causeway_datacenter }}.timer
        enabled: "{{ causeway_backups | bool }}"
        state: "{{ 'started' if causeway_backups | bool else 'stopped' }}"

# The next play waits for these servers, so they come first. With `serial: 1`, a failure ends the whole run.
- name: Restart the changed servers that are not healthy voters
  hosts: causeway_servers
  gather_facts: false
  become: true
  serial: 1
  environment: *server_environment
  tasks:
    - name: Repair the server
      ansible.builtin.script: { cmd: agent.sh repair-server, executable: /bin/bash }
      register: repair
      changed_when: "'Changed:' in repair.stdout"

- name: Restart the other changed servers, one at a time
  hosts: causeway_servers
  gather_facts: false
  become: true
  serial: 1
  environment: *server_environment
  tasks:
    - name: Restart the server while its datacenter is healthy
      ansible.builtin.script: { cmd: agent.sh restart-server, executable: /bin/bash }
      <<: *step

- name: Confirm that the servers work
  hosts: causeway_servers
  gather_facts: false
  become: true
  any_errors_fatal: true
  environment: *server_environment
  tasks:
    - name: Wait for the datacenter of a repaired server
      when: repair is changed
      ansible.builtin.script: { cmd: agent.sh await-datacenter, executable: /bin/bash }
      changed_when: false

    - name: Wait until the server is a healthy voter, and reaches the other datacenters of this run
      vars:
        others: "{{ ansible_play_hosts_all | map('extract', hostvars, 'causeway_datacenter') | unique | reject('eq', causeway_datacenter) }}"
      ansible.builtin.script: { cmd: "agent.sh await-server {{ others | map('quote') | join(' ') }}", executable: /bin/bash }
      changed_when: false

- name: Run the clients
  hosts: causeway_clients
  gather_facts: false
  become: true
  serial: "{{ causeway_client_batch | default('10%') }}"
  any_errors_fatal: true
  vars:
    node: "{{ causeway_node | default(inventory_hostname | lower | replace('.', '-')) }}"
    servers: "{{ groups.causeway_servers | map('extract', hostvars) | selectattr('causeway_datacenter', 'eq', causeway_datacenter) | list }}"
    # A server that this run has confirmed comes first.
    server: "{{ (servers | selectattr('installed_servers', 'defined') | list + servers) | map(attribute='inventory_hostname') | first }}"
    on_server:
      DIRECTORY: /etc/causeway/{{ causeway_datacenter }}
      TIMEOUT: "{{ causeway_health_timeout | default(120) }}"
  environment:
    DIRECTORY: /etc/causeway
    STATE: /var/lib/causeway-playbook
    TIMEOUT: "{{ causeway_health_timeout | default(120) }}"
  tasks:
    - *make_state

    - name: Write the services and your own settings
      ansible.builtin.copy:
        content: "{{ causeway_settings | default({}) | combine({'services': causeway_services | default([])}) | to_nice_json }}"
        dest: /var/lib/causeway-playbook/wanted/settings.json
        group: causeway
        mode: "0640"
      diff: false

    - name: Check the services and the settings
      ansible.builtin.script: { cmd: agent.sh check, executable: /bin/bash }
      <<: *step

    # This repairs a machine that has missed a rotation.
    - name: Repeat the join
      ansible.builtin.script: { cmd: agent.sh join, executable: /bin/bash }
      register: repeated
      failed_when: false
      changed_when: "'Changed:' in repeated.stdout"

    - name: Join with a new token, also to get new services
      when: not ansible_check_mode and (repeated.rc != 0 or missing | length > 0)
      vars:
        names: "{{ causeway_services | default([]) | map(attribute='name') | list }}"
        missing: "{{ names | difference(repeated.stdout | regex_findall('may register (.*?)[.]') | join(', ') | split(', ')) }}"
      block:
        # A new datacenter needs a leader, and the tokens of the primary.
        - name: Wait until the datacenter can create a token
          delegate_to: "{{ server }}"
          ansible.builtin.script: { cmd: agent.sh await-tokens, executable: /bin/bash }
          environment: "{{ on_server }}"
          changed_when: false

        - name: Create a token for this machine
          delegate_to: "{{ server }}"
          ansible.builtin.shell:
            cmd: >-
              . /etc/causeway/{{ causeway_datacenter }}/env &&
              causeway federation token create -node {{ node | quote }}
              {{ '-readmit' if inventory_hostname in causeway_readmit | default('') | split(',') else '' }}
              {% for name in names %} -service {{ name | quote }}{% endfor %}
            executable: /bin/bash
          register: token
          failed_when: false
          no_log: true

        - name: Show why there is no token
          when: token.rc != 0
          vars:
            hint: " (This playbook passes -readmit with -e causeway_readmit={{ inventory_hostname }}.)"
          ansible.builtin.fail: { msg: "{{ token.stderr }}{{ hint if '-readmit' in token.stderr else '' }}" }

        - name: Store the token
          ansible.builtin.copy: { content: "{{ token.stdout }}", dest: /etc/causeway/join-token, mode: "0600" }
          no_log: true

        # Over SSH, the errors of a script arrive on its standard output.
        - name: Join
          ansible.builtin.script: { cmd: agent.sh join, executable: /bin/bash }
          register: joined
          failed_when: joined.rc != 0 and 'a live node' not in joined.stdout + joined.stderr
          until: joined is succeeded

        # The name of a running agent is taken if its machine has lost its key.
        - name: Join while the agent is stopped
          when: joined.rc != 0
          ansible.builtin.script: { cmd: agent.sh join-while-stopped, executable: /bin/bash }

    - name: Start or restart the client
      ansible.builtin.script: { cmd: agent.sh restart-client, executable: /bin/bash }
      <<: *step

    - name: Start the client at boot
      ansible.builtin.systemd_service: { name: causeway, enabled: true }

    - *firewall_rule

    - name: Wait until the client is a member
      delegate_to: "{{ server }}"
      ansible.builtin.script: { cmd: "agent.sh await-client {{ node | quote }} {{ 10 if step is changed else 0 }}", executable: /bin/bash }
      environment: "{{ on_server }}"
      changed_when: false

# This comes last, so that a server outside --limit does not keep the clients from getting their changes.
- name: Confirm that the exports apply
  hosts: causeway_servers
  gather_facts: false
  become: true
  environment: *server_environment
  tasks:
    - name: Wait until all live servers of the datacenter have the same exports and imports
      ansible.builtin.script: { cmd: agent.sh await-exports, executable: /bin/bash }
      changed_when: false
