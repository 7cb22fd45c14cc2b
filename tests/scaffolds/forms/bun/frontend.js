document.querySelector("p").textContent = (await (await fetch("/notes")).json()).join(", ");
