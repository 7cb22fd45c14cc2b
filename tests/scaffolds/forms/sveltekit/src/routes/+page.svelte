<script lang="ts">
	let { data } = $props();
</script>

<form method="POST"><input name="text" /> <button>Save</button></form>
{#each data.tasks as task (task.id)}<p>{task.title}</p>{/each}
