# Deploys a federation on machines that have Causeway's package. docs/automation.md explains the inventory.
# The script agent.sh checks the files, restarts the agents, and puts the previous files back if that fails.
- name: Generate the directories of the datacenters
  hosts: causeway_servers
  gather_facts: false
  run_once: true
  any_errors_fatal: true
  tasks:
    - name: Make a private place for them
      delegate_to: localhost
      become: false
      ansible.builtin.file: { path: "{{ causeway_generated }}", state: directory, mode: "0700" }

    - name: Create the federation, once
      delegate_to: localhost
      become: false
      ansible.builtin.command:
        cmd: causeway federation create {{ causeway_create }}
        chdir: "{{ causeway_generated }}"
        creates: "{{ causeway_generated }}/{{ causeway_datacenter }}/server.json"

- name: Prepare the servers, and start those that are stopped
  hosts: causeway_servers
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    source: "{{ causeway_generated }}/{{ causeway_datacenter }}"
    directory: /etc/causeway/{{ causeway_datacenter }}
  environment: &server_environment
    DIRECTORY: /etc/causeway/{{ causeway_datacenter }}
    STATE: /var/lib/causeway-playbook
    SERVERS: "{{ groups.causeway_servers | map('extract', hostvars, 'causeway_datacenter') | select('eq', causeway_datacenter) | list | length }}"
    TIMEOUT: "{{ causeway_health_timeout | default(120) }}"
  tasks:
    - name: Make the configuration directory
      ansible.builtin.file: { path: "{{ directory }}", state: directory, owner: causeway, group: causeway, mode: "0750" }

    # A server would ignore retired secrets, but other programs read these files too.
    - name: Copy the generated files that are missing
      ansible.builtin.copy: { src: "{{ source }}/", dest: "{{ directory }}/", force: false, owner: causeway, group: causeway, mode: "0600" }
      diff: false

    - &make_state
      name: Make a place for files that are not yet in effect
      ansible.builtin.file: { path: /var/lib/causeway-playbook/wanted, state: directory, mode: "0700" }

    - name: Write your own settings
      ansible.builtin.copy:
        content: "{{ causeway_settings | default({}) | to_nice_json }}"
        dest: /var/lib/causeway-playbook/wanted/settings.json
        owner: causeway
        mode: "0600"

    - name: Copy the unit
      ansible.builtin.copy: { src: "{{ source }}/causeway.service", dest: /var/lib/causeway-playbook/wanted/, mode: "0644" }

    - name: Check the settings
      ansible.builtin.script: { cmd: agent.sh check, executable: /bin/bash }
      <<: &step
        register: step
        changed_when: "'Changed:' in step.stdout"

    - name: Start the server if it is stopped
      ansible.builtin.script: { cmd: agent.sh start-server, executable: /bin/bash }
      <<: *step

    - name: Start the server at boot
      ansible.builtin.systemd_service: { name: causeway, enabled: true }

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

- name: Confirm the repairs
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

- name: Run the clients
  hosts: causeway_clients
  gather_facts: false
  become: true
  serial: "{{ causeway_client_batch | default('10%') }}"
  any_errors_fatal: true
  vars:
    server: >-
      {{ groups.causeway_servers | map('extract', hostvars) | selectattr('causeway_datacenter', 'eq', causeway_datacenter)
         | map(attribute='inventory_hostname') | first }}
  environment:
    DIRECTORY: /etc/causeway
    STATE: /var/lib/causeway-playbook
  tasks:
    - *make_state

    - name: Write the services and your own settings
      ansible.builtin.copy:
        content: "{{ causeway_settings | default({}) | combine({'services': causeway_services | default([])}) | to_nice_json }}"
        dest: /var/lib/causeway-playbook/wanted/settings.json
        group: causeway
        mode: "0640"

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
        - name: Create a token for this machine
          delegate_to: "{{ server }}"
          ansible.builtin.shell:
            cmd: >-
              . /etc/causeway/{{ causeway_datacenter }}/env &&
              causeway federation token create -node {{ causeway_node | default(inventory_hostname | lower | replace('.', '-')) | quote }}
              {% for name in names %} -service {{ name | quote }}{% endfor %}
            executable: /bin/bash
          register: token
          # A new datacenter needs a leader, and the tokens of the primary.
          until: token is succeeded
          retries: 60
          delay: 2
          no_log: true

        - name: Store the token
          ansible.builtin.copy: { content: "{{ token.stdout }}", dest: /etc/causeway/join-token, mode: "0600" }
          no_log: true

        # Over SSH, the errors of a script arrive on its standard output.
        - name: Join
          ansible.builtin.script: { cmd: agent.sh join, executable: /bin/bash }
          register: joined
          failed_when: joined.rc != 0 and 'a live node' not in joined.stdout + joined.stderr
          until: joined is succeeded

        # The name of a running agent is taken, even if a restore has removed its ACL token.
        - name: Join while the agent is stopped
          when: joined.rc != 0
          ansible.builtin.script: { cmd: agent.sh join-while-stopped, executable: /bin/bash }

    - name: Start or restart the client
      ansible.builtin.script: { cmd: agent.sh restart-client, executable: /bin/bash }
      <<: *step

    - name: Start the client at boot
      ansible.builtin.systemd_service: { name: causeway, enabled: true }
